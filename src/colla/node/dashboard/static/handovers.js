// The apps that another member offers: one list for each giver, which one click accepts or declines.

import { request, session } from './api.js'
import { Card, ConfirmButton, ErrorNotice, listOrEmpty, useAction, usePoll } from './components.js'
import { count } from './texts.js'
import { html, useState } from './vendor/preact-htm.js'
import { describeFinding } from './warnings.js'

const labels = {
  title: ({ giver, services }) => `${giver} offers you ${count(services.length, 'app')}`,
  version: number => `version ${number}`,
  trust: 'Run these apps like my own programs, even with weaker isolation or as the host’s root',
  finality: 'The transfer is not final until an administrator’s computer has confirmed it. Until then, the '
    + 'former owner can take an app back with all that you store in it, and a warning here says so.',
  accept: ({ services }) => services.length === 1 ? `Accept ${services[0].name}` : 'Accept all',
  changed: 'This list has changed since it first appeared.',
  reread: 'I have read it again',
  decline: 'Decline',
  confirmDecline: 'These apps stop, because their owner has left. No data is deleted.',
  accepted: names => `You have accepted ${names.join(', ')}.`,
  declined: names => `You have declined ${names.join(', ')}.`,
}
const POLL_INTERVAL_MS = 5000
const NEXT_STEPS = ['backup_needed', 'backups_stopped', 'device_lost_access']

/** Whether a finding says what is left to do after a handover. */
export const isNextStep = finding => NEXT_STEPS.includes(finding.code)

/** Changes whenever the list would accept something else. */
const identify = ({ services, domains }) => [...services.map(({ code }) => code), ...domains].join()

/** The lists of all givers. They are fetched only while `offers`, the findings about them, is not empty. */
export function Handovers({ offers, refresh }) {
  const [handovers, reload] = usePoll(offers.length > 0 && !session.readOnly && 'handovers', POLL_INTERVAL_MS)
  // The outcome outlives the list that it is about.
  const [answer, busy, error, outcome] = useAction(async (path, body, describe) => {
    const { services, failures } = await request('POST', `handovers/${path}`, body)
    return { text: services.length > 0 && describe(services), failures }
  }, () => { reload(); refresh() })
  return html`<div class="findings">
    ${listOrEmpty(handovers).map(handover => html`
      <${HandoverList} key=${handover.giver} ...${{ handover, answer, busy }} />`)}
    <${ErrorNotice} error=${error || handovers instanceof Error && handovers} />
    ${outcome?.text && html`<div class="notice good" role="status">${outcome.text}</div>`}
    ${outcome?.failures.map(failure => html`
      <div class="notice bad" role="alert">${describeFinding(failure).replaceAll('`', '')}</div>`)}
  </div>`
}

function HandoverList({ handover, answer, busy }) {
  const [trust, setTrust] = useState(false)
  // The giver can change an app while the list is being read, and a click must accept only what was read.
  const [read, setRead] = useState(identify(handover))
  const { services, domains, notes } = handover
  const isChanged = read !== identify(handover)
  const codes = Object.fromEntries(services.map(({ id, code }) => [id, code]))
  const accept = () => answer('acceptance', { codes, domains, trust }, labels.accepted)
  const decline = () => answer('refusal', { services: Object.keys(codes) }, labels.declined)
  return html`<${Card} title=${labels.title(handover)}><div class="handover">
    <ul class="list divided">${services.map(({ id, name, version, notes }) => html`<li key=${id}>
      <div><b>${name}</b> <span class="tag">${labels.version(version)}</span>
        <small>${notes.join(' ')}</small></div></li>`)}</ul>
    ${notes.map(note => html`<p>${note}</p>`)}
    <p class="muted">${labels.finality}</p>
    ${services.some(service => service.needs_trust) && html`<label class="choice">
      <input type="checkbox" checked=${trust} onChange=${event => setTrust(event.target.checked)} />
      ${labels.trust}</label>`}
    ${isChanged && html`<p role="status"><b>${labels.changed}</b></p>`}
    <div class="buttons">
      ${isChanged
        ? html`<button type="button" onClick=${() => setRead(identify(handover))}>${labels.reread}</button>`
        : html`<button type="button" class="primary" aria-disabled=${busy} onClick=${accept}>
            ${labels.accept(handover)}</button>`}
      ${handover.has_left
        ? html`<${ConfirmButton} label=${labels.decline} question=${labels.confirmDecline} busy=${busy}
            onConfirm=${decline} />`
        : html`<button type="button" aria-disabled=${busy} onClick=${decline}>${labels.decline}</button>`}
    </div>
  </div><//>`
}
