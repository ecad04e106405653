// The "Restore from a backup" view. It does not depend on a service's page, which is gone after a loss.

import { request, servicePath } from './api.js'
import { describeRepository } from './backups.js'
import { ActionButton, Card, ErrorNotice, Field, Form, Item, serviceHref, useAction } from './components.js'
import { capitalize, formatTime, texts } from './texts.js'
import { html, useEffect, useState } from './vendor/preact-htm.js'
import { describeFinding } from './warnings.js'

const labels = {
  subtitle: 'A backup brings back an app with its data, settings and secrets, also if it no longer exists.',
  title: 'Your backups',
  searching: 'Looking for backups…',
  none: 'This node knows of no backups.',
  noneHint: 'On a new computer, first use your recovery file. Then say below where the backups are.',
  noneRecovering: 'If you set some up after you saved the file, say below where they are.',
  noneLost: 'None of the apps with a backup is lost, so you need not restore them.',
  useRecovery: 'Use a recovery file',
  again: 'Look again',
  states: {
    lost: 'No longer exists',
    reinstalled: 'From before it was installed again',
    failed_over: 'From before a forced failover, which can lose data',
    down: 'Is down',
    trashed: 'Removed',
    exists: 'Still exists',
    restored: 'Already restored',
  },
  describe: (state, backup, place) => `${state} · backup of ${formatTime(backup.at_s)} · ${place}`,
  sharedName: ({ service_id, at_s }) =>
    ` · several apps had this name · ID ${service_id.slice(0, 8)}, oldest backup ${formatTime(at_s)}`,
  restore: 'Restore',
  restoreNamed: (name, state) => `Restore ${name}: ${labels.states[state]}`,
  backup: 'Backup',
  option: ({ id, at_s, is_damaged, lost_files }) =>
    `${capitalize(formatTime(at_s, true))} · ${id.slice(0, 8)}${is_damaged ? ' · damaged' : ''}${
      lost_files?.length ? ` · lacks files, including ${lost_files[0]}` : ''}`,
  name: 'Name of the restored app',
  replaces: name => `This replaces the current ${name}, which stays under Snapshots for 30 days. `
    + 'To keep both, choose another name.',
  newerCopy: name =>
    `If another node still stores ${name}, it may have newer data. Its page lists the nodes.`,
  submit: 'Restore backup',
  restored: 'The backup was restored as',
  running: 'It is running.',
  notRunning: reason => `It is not running yet${reason ? `: ${reason}` : ''}.`,
  continues: place => `Its backups go on (${place}).`,
  noBackups: 'Unless all your apps are backed up, it has no backups until you turn them on.',
  trust: 'Continue the backups there',
  confirmTrust: 'Did you save that recovery file yourself, and should new backups go there?',
  elsewhere: 'Look in another place',
  repository: 'Where the backups are',
  repositoryHint: 'member:NAME for a friend’s node, a directory such as /mnt/disk/backups, '
    + 'sftp:USER@HOST:/PATH or s3:https://HOST/BUCKET.',
  keyId: 'Access key ID',
  secretKey: 'Secret access key',
  backupKey: 'Backup key',
  backupKeyHint: 'Leave it empty if you have used your recovery file on this computer.',
  wrongKey: 'Use your recovery file first, or enter the backup key.',
  search: 'Look there',
}

/** The states in which a backup is probably needed. */
const LOSSES = ['lost', 'reinstalled', 'failed_over', 'down']

const describeFindings = findings => findings.map(describeFinding).join(' ').replaceAll('`', '')

export default function RestoreBackup({ status, refresh }) {
  return html`<h1>${texts.views['restore-backup']}</h1><p class="subtitle">${labels.subtitle}</p>
    <${Card} title=${labels.title}><${BackupList} ...${{ status, refresh }} /><//>`
}

/** The backups of all services. They are listed again when `sources` changes, or an app comes or goes. */
export function BackupList({ status, refresh, isRecovering, sources = [] }) {
  const revision = [...sources, ...status.services.map(({ id, state }) => id + state.is_serving)].join()
  // `repository` is the place that the user has named, if any.
  const [found, setFound] = useState(null)
  const [restored, setRestored] = useState([])
  const load = async repository =>
    setFound({ ...await request('POST', 'backups/search', { repository }), repository })
  const [search, busy, error] = useAction(load)
  const [loaded, setLoaded] = useState(null)
  // Listing starts restic and may cost money, so it is not polled.
  useEffect(() => {
    if (busy || loaded === revision) return
    setLoaded(revision)
    search(found?.repository)
  }, [revision, busy])
  const onRestored = response => {
    setRestored(before => [...before, { ...response, credentials: found.repository?.credentials }])
    refresh()
    search(found.repository)
  }
  const isNothingLost = isRecovering && !busy && !error && !found?.findings.length && !restored.length
    && found?.histories.length > 0
    && found.histories.every(history => assessHistory(history, status.services)[0] === 'exists')
  return html`
    ${isNothingLost && html`<div class="notice good">${labels.noneLost}</div>`}
    <div role="status">${restored.map(response => html`
      <${Restored} ...${response} status=${status} onContinued=${() => search(found.repository)} />`)}</div>
    <${ErrorNotice} error=${error} />
    ${found?.findings.map(({ text, hint }) => html`<${ErrorNotice} error=${{ message: text, hint }} />`)}
    ${found?.histories.length > 0 && html`<ul class="list divided" aria-label=${labels.title}>${
      found.histories.map(history => html`<${History} key=${history.repository + history.backups.at(-1).id}
        source=${found.repository} histories=${found.histories}
        ...${{ history, status, onRestored }} />`)}</ul>`}
    ${busy ? html`<p class="muted" role="status">${labels.searching}</p>` : html`
      ${found?.histories.length === 0 && html`
        <p>${labels.none} ${isRecovering ? labels.noneRecovering : labels.noneHint}</p>`}
      <p class="buttons"><button type="button" onClick=${() => search()}>${labels.again}</button>
        ${!isRecovering && html`<a class="button" href="#/recovery">${labels.useRecovery}</a>`}</p>`}
    <details class="spaced" open=${found?.histories.length === 0 || undefined}>
      <summary>${labels.elsewhere}</summary><${RepositoryForm} load=${load} /></details>`
}

/** The outcome of a restore. It follows the app's state, because no node may be able to start the app. */
function Restored({ service, size_bytes, backup, status, credentials, onContinued, ...response }) {
  const [{ repository, findings, untrusted_repository: address }, setOutcome] = useState(response)
  const trust = async () => {
    const { schedule } = await request('POST', `${servicePath(service)}/backup-schedule`,
      { repository: { address, credentials }, trusts_recovery_file: true, restored_from: backup.service_id })
    const others = findings.filter(({ code }) => code !== 'backups_stopped')
    setOutcome({ repository: schedule.repository, findings: others })
    onContinued()
  }
  const state = status.services.find(({ name }) => name === service)?.state
  return html`<div class=${state?.is_serving ? 'notice good' : 'notice'}>
    <span>${labels.restored} <a href=${serviceHref(service)}>${service}</a>. ${
      texts.broughtBack(size_bytes, backup)} ${
      state?.is_serving ? labels.running : labels.notRunning(state?.message)} ${
      repository ? labels.continues(describeRepository(repository, status)) : labels.noBackups} ${
      describeFindings(findings)}</span>
    ${address && html`<div class="buttons"><${ActionButton} label=${labels.trust} action=${trust}
      question=${labels.confirmTrust} /></div>`}</div>`
}

function RepositoryForm({ load }) {
  const [typed, setTyped] = useState('')
  const search = ({ address, backup_key, ...fields }) => {
    const credentials = Object.fromEntries(Object.entries(fields).filter(([, value]) => value))
    // The node's hint names options of the command line.
    return load({ address: address.trim(), backup_key, credentials }).catch(error => {
      throw error.code === 'wrong_key' ? Object.assign(error, { hint: labels.wrongKey }) : error
    })
  }
  return html`<${Form} submit=${labels.search} action=${search} keep>
    <${Field} label=${labels.repository} name="address" required hint=${labels.repositoryHint}
      onInput=${event => setTyped(event.target.value)} />
    ${typed.startsWith('s3:') && html`
      <${Field} label=${labels.keyId} name="AWS_ACCESS_KEY_ID" />
      <${Field} label=${labels.secretKey} name="AWS_SECRET_ACCESS_KEY" type="password" />`}
    <${Field} label=${labels.backupKey} name="backup_key" type="password" hint=${labels.backupKeyHint} />
  <//>`
}

/** Return the key in `labels.states`, and the name under which the backup is restored by default. */
function assessHistory({ service: name, state, backups }, services) {
  const original = services.find(({ id }) => id === backups[0].service_id)
  const isFree = !services.some(one => one.name === name)
  if (state === 'lost') return [isFree ? 'lost' : 'reinstalled', name]
  if (state === 'failed_over' || state === 'trashed' && isFree) return [state, original?.name ?? name]
  const isDown = state === 'exists' && original?.active && !original.state.is_serving
  return isDown ? ['down', original.name] : [state, `${name}-restored`]
}

function History({ history, histories, source, status, onRestored }) {
  const { service, repository, backups, offered } = history
  const [isOpen, setOpen] = useState(false)
  const [typed, setTyped] = useState(null)
  const [state, suggested] = assessHistory(history, status.services)
  // It is fixed when the form opens, so that the form keeps its meaning if the app's state changes.
  const name = typed ?? suggested
  const isTaken = status.services.some(one => one.name === name && one.owner === status.node.member_name)
  const restore = async ({ id }) => {
    const from = { repository: source || { address: repository } }
    const replace = isTaken || ['lost', 'trashed'].includes(state)
    const response = await request('POST', 'backups/restore', { source: from, id, name, replace })
    setOpen(false)
    onRestored(response)
  }
  const options = backups.map(backup => [backup.id, labels.option(backup)])
  const place = describeRepository(repository, status)
  const isNameShared = histories.some(other =>
    other.service === service && other.backups[0].service_id !== backups[0].service_id)
  const detail = labels.describe(labels.states[state], backups.find(({ id }) => id === offered), place)
    + (isNameShared ? labels.sharedName(backups.at(-1)) : '')
  return html`<${Item} title=${service} detail=${detail}>
      <button type="button" aria-expanded=${isOpen} aria-label=${labels.restoreNamed(service, state)}
        class=${!isOpen && LOSSES.includes(state) ? 'primary' : undefined}
        onClick=${() => { setTyped(suggested); setOpen(!isOpen) }}>${labels.restore}</button>
    <//>
    ${isOpen && html`<li><${Form} submit=${labels.submit} action=${restore} keep>
      ${state === 'down' && html`<p><a href=${serviceHref(suggested)}>${labels.newerCopy(suggested)}</a></p>`}
      <${Field} label=${labels.backup} name="id" options=${options} initial=${offered} />
      <${Field} label=${labels.name} required maxlength="63" value=${name}
        onInput=${event => setTyped(event.target.value)} hint=${isTaken && labels.replaces(name)} />
    <//></li>`}`
}
