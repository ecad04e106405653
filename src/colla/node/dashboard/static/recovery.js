// The Recovery view: saves and revokes recovery files, and leads through the recovery with one.

import { encode, request, requestVerbatim, saveFile, session } from './api.js'
import {
  Card, ConfirmButton, describeNodeStatus, ErrorNotice, isUp, Item, Loaded, serviceHref, useAction,
} from './components.js'
import { RemovalButton } from './removal.js'
import { BackupList } from './restore-backup.js'
import { formatTime, list, texts } from './texts.js'
import { TokenWarnings } from './tokens.js'
import { html, useRef, useState } from './vendor/preact-htm.js'
import { describeFinding, FindingNotice } from './warnings.js'

const FILE_BYTES_MAX = 256 << 10

const labels = {
  subtitle: 'If you lose all your computers, one file brings back your membership, secrets and backups.',
  filesTitle: 'Your recovery file',
  noFile: 'You have not saved one yet.',
  filesHint: 'It also opens the secrets and backups that you set up later. Anyone who has it can act as you, '
    + 'so keep it like a password, and away from this computer.',
  file: id => `Recovery file ${id.slice(0, 8)}`,
  saved: ({ node, saved_s }) =>
    `Saved ${formatTime(saved_s)} on ${node}. It ends if that computer is removed as possibly stolen.`,
  confirmRevoke: 'Revoke this file? It can then no longer add a computer or open your backups.',
  revoked: 'The file is revoked.',
  save: 'Save a recovery file',
  saveNew: 'Save a new recovery file',
  checkTitle: 'One more step: the file does not work yet.',
  checkHint: name => `Your browser has downloaded ${name}. Move it to a USB stick or another safe place, and `
    + 'choose it there, so that colla can check it and turn it on. Stay on this page until then.',
  unchecked: 'A downloaded file works only after you have chosen it here. If you left the page before that, '
    + 'save a new one.',
  check: 'Choose the saved file',
  otherFile: { message: 'That is not the file that was just downloaded.', hint: 'Choose the newest one.' },
  works: 'The recovery file works. Keep it away from this computer.',
  finished: 'The recovery is finished, and the new file works. Keep it away from this computer.',
  onlyLocal: 'Only a browser on this node’s own computer can save or use a recovery file.',
  useTitle: 'Have you lost a computer?',
  useHint: 'Choose the recovery file that you saved on it. This computer then gets your secrets and backups. '
    + 'Use only a file that you saved yourself, because whoever supplied it can act as its member.',
  rejoinHint: 'If other members’ nodes still run, leave this new group instead, and run '
    + '“colla join FILE” with the file.',
  use: 'Use a recovery file',
  progressSubtitle: 'Take these steps in order. Between steps, you can leave this page and come back.',
  keysTitle: '1. Get your secrets back',
  otherGroup: 'The file is of another group or member, so your apps and their secrets come from the backups. '
    + 'The phones of a lost group are signed out, so add them again under Members.',
  secrets: names => `This computer can read the secrets and variables of ${list(names)}.`,
  noSecrets: 'None of your apps in the group has secrets.',
  secretsMissing: 'This computer cannot read all secrets of these apps yet. If that lasts, restore a backup '
    + 'or set them again:',
  backups: names => `The backups of ${list(names)} go on from this computer.`,
  restoreTitle: '2. Check whether an app was lost',
  restoreHint: 'An app that still runs on other nodes needs nothing.',
  noContribution: 'This computer runs no apps, so a restored app needs another node.',
  noSandbox: 'This computer cannot run apps such as the wiki until bubblewrap is installed. '
    + '“colla doctor” shows the command.',
  down: 'These apps are down. If one has no backup below, its page says what it waits for:',
  contribute: 'Change what it contributes',
  removeTitle: '3. Remove the lost computers',
  removeHint: 'If somebody else could have a computer, its removal ends the recovery files that it saved. '
    + 'So do this after the steps above. Keep a computer that is only off.',
  noneToRemove: 'No lost computer of yours is left in the group.',
  newTitle: '4. Save a new recovery file',
  revokesOld: 'The new file finishes the recovery. That revokes the file that you used.',
  removeFirst: node => `First remove ${node}, because it could otherwise learn the keys of the new file.`,
}

const Notices = ({ findings }) => findings.map(finding =>
  html`<div class="notice"><span>${describeFinding(finding).replaceAll('`', '')}</span></div>`)

/** A button that lets the user choose a file, and calls `onText` with its text. */
function FileButton({ label, busy, onText }) {
  const input = useRef(null)
  const onChange = async ({ target }) => {
    const [file] = target.files
    if (!file) return
    const text = await file.slice(0, FILE_BYTES_MAX).text()
    target.value = ''
    onText(text)
  }
  return html`<button type="button" class="primary" aria-disabled=${busy}
      onClick=${() => busy || input.current.click()}>${busy ? texts.working : label}</button>
    <input ref=${input} type="file" hidden onChange=${onChange} />`
}

/** Unlike the list of nodes, a warning can also remove a node that has already left. */
const USE_BUTTONS = {
  remove_intruder: ({ fix: { value: name }, refresh }) =>
    html`<${RemovalButton} path=${`nodes/${encode(name)}`} mayRetire ...${{ name, refresh }} />`,
}

export default function Recovery({ status, recovery, refresh }) {
  // The outcome outlives the steps, which end with the new file.
  const [outcome, setOutcome] = useState(null)
  const shared = { status, recovery, refresh, setOutcome }
  const notice = outcome && html`<div role="status">
    <div class="notice good"><b>${outcome.message}</b></div><${Notices} findings=${outcome.findings} /></div>`
  return html`<h1>${texts.views.recovery}</h1>
    <p class="subtitle">${recovery.progress ? labels.progressSubtitle : labels.subtitle}</p>
    ${notice}
    <div class="findings">${status.findings.filter(({ code }) => code === 'recovery_file_used').map(finding =>
      html`<${FindingNotice} key=${finding.node} buttons=${USE_BUTTONS}
        ...${{ finding, status, refresh }} />`)}
    </div>
    <${Loaded} value=${recovery}>${({ progress }) => progress
      ? html`<${Steps} progress=${progress} ...${shared} />`
      : html`<div class="row even"><${Files} ...${shared} /><${UseFile} ...${shared} /></div>`}<//>`
}

function Files({ recovery: { files, findings }, refresh, setOutcome }) {
  return html`<${Card} title=${labels.filesTitle}>
    <p>${files.length ? labels.filesHint : `${labels.noFile} ${labels.filesHint}`}</p>
    <${Notices} findings=${findings} />
    <${FileList} ...${{ files, refresh, setOutcome }} />
    <${SaveFile} label=${files.length ? labels.saveNew : labels.save} ...${{ refresh, setOutcome }} />
  <//>`
}

function FileList({ files, refresh, setOutcome }) {
  const [revoke, busy, error] = useAction(async id => {
    const { findings } = await request('DELETE', `invites/${encode(id)}`)
    setOutcome({ message: labels.revoked, findings })
  }, refresh)
  return html`<${ErrorNotice} error=${error} />
    ${files.length > 0 && html`<ul class="list divided">${files.map(file => html`
      <${Item} key=${file.id} title=${labels.file(file.id)} detail=${labels.saved(file)}>
        <${ConfirmButton} label=${texts.revoke} question=${labels.confirmRevoke} busy=${busy}
          onConfirm=${() => revoke(file.id)} />
      <//>`)}</ul>`}`
}

/** A browser does not report whether a download was stored, so the user sends the file back. */
function SaveFile({ label, refresh, setOutcome, isLastStep }) {
  const [draft, setDraft] = useState(null)
  const [download, downloading, downloadError] = useAction(async () => {
    const { text } = await requestVerbatim('POST', 'recovery/draft')
    const { group, id } = JSON.parse(text)
    const name = `${group}-${id.slice(0, 8)}.recovery`
    saveFile(name, text)
    setOutcome(null)
    setDraft({ name, text })
  })
  const [activate, busy, error] = useAction(async text => {
    if (text !== draft.text) throw labels.otherFile
    const { findings } = await request('POST', 'recovery/files', { text })
    setDraft(null)
    setOutcome({ message: isLastStep ? labels.finished : labels.works, findings })
    scrollTo(0, 0)
  }, refresh)
  if (session.member) return html`<p class="muted">${labels.onlyLocal}</p>`
  return html`${draft && html`<div class="notice" role="status">
      <b>${labels.checkTitle}</b><span>${labels.checkHint(draft.name)}</span>
      <div class="buttons"><${FileButton} label=${labels.check} busy=${busy} onText=${activate} /></div>
    </div>`}
    ${isLastStep && !draft && html`<p>${labels.unchecked}</p>`}
    <${ErrorNotice} error=${downloadError || error} />
    <p class="buttons"><button type="button" class=${draft ? undefined : 'primary'}
      aria-disabled=${downloading || busy} onClick=${() => busy || download()}>${label}</button></p>`
}

function UseFile({ status, refresh, setOutcome }) {
  return html`<${Card} title=${labels.useTitle}>
    <p>${labels.useHint} ${status.nodes.length === 1 && labels.rejoinHint}</p>
    <${StartButton} ...${{ refresh, setOutcome }} />
  <//>`
}

function StartButton({ refresh, setOutcome }) {
  const [start, busy, error] = useAction(async text => {
    await request('POST', 'recovery/start', { text })
    setOutcome(null)
  }, refresh)
  if (session.member) return html`<p class="muted">${labels.onlyLocal}</p>`
  return html`<${ErrorNotice} error=${error} />
    <p class="buttons"><${FileButton} label=${labels.use} busy=${busy} onText=${start} /></p>`
}

function Steps({ progress, status, refresh, setOutcome }) {
  const { member_name: me, contribution } = status.node
  const lost = status.nodes.filter(node => node.member === me && !node.me && !isUp(node))
  const down = status.services.filter(({ owner, state }) => owner === me && state.phase === 'down')
  return html`
    <${Card} title=${labels.keysTitle}><${Keys} progress=${progress} />
      ${!progress.is_same_group && html`<${StartButton} ...${{ refresh, setOutcome }} />`}<//>
    <${Card} title=${labels.restoreTitle}>
      ${progress.is_same_group && html`<p>${labels.restoreHint}</p>`}
      ${!contribution.agents.includes('executor') && html`
        <p>${labels.noContribution} <a href="#/settings">${labels.contribute}</a></p>`}
      ${contribution.awaits_sandbox && html`<div class="notice">${labels.noSandbox}</div>`}
      ${down.length > 0 && html`<p>${labels.down} ${down.map(({ name }) => html`
        <a href=${serviceHref(name)}>${name}</a>${' '}`)}</p>`}
      <${BackupList} isRecovering sources=${[progress.id, ...progress.backups]} ...${{ status, refresh }} />
    <//>
    <${Card} title=${labels.removeTitle}>
      <p>${lost.length ? labels.removeHint : labels.noneToRemove}</p>
      ${lost.length > 0 && html`<ul class="list divided">${lost.map(node => html`
        <${Item} key=${node.node} title=${node.name} detail=${describeNodeStatus(node)}>
          <${RemovalButton} path=${`nodes/${encode(node.node)}`} name=${node.name} mayRetire
            refresh=${refresh} />
        <//>`)}</ul>`}
      <${TokenWarnings} ...${{ status, refresh }} />
    <//>
    <${Card} title=${labels.newTitle}>
      <p>${progress.node ? labels.removeFirst(progress.node) : labels.filesHint}</p>
      ${!progress.node && progress.is_valid && html`<p><b>${labels.revokesOld}</b></p>`}
      ${!progress.node && html`
        <${SaveFile} label=${labels.saveNew} isLastStep ...${{ refresh, setOutcome }} />`}
    <//>`
}

function Keys({ progress: { is_same_group, secrets, secrets_missing, backups, error } }) {
  if (!is_same_group) return html`<p>${labels.otherGroup}</p>`
  return html`
    ${error && html`<div class="notice">${error}</div>`}
    ${secrets.length > 0 && html`<p>${labels.secrets(secrets)}</p>`}
    ${secrets.length + secrets_missing.length === 0 && html`<p>${labels.noSecrets}</p>`}
    ${secrets_missing.length > 0 && html`<p>${labels.secretsMissing} ${secrets_missing.map(name => html`
      <a href=${serviceHref(name, 'variables')}>${name}</a>${' '}`)}</p>`}
    ${backups.length > 0 && html`<p>${labels.backups(backups)}</p>`}`
}
