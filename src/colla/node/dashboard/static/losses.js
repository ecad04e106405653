// What goes with a computer, for the forecast, a removal and a departure, and the buttons that accept it.

import { request } from './api.js'
import { ErrorNotice, formatCommands, useAction } from './components.js'
import { texts } from './texts.js'
import { html, useLayoutEffect, useRef, useState } from './vendor/preact-htm.js'

const labels = {
  lost: 'This would be lost:',
  accept: 'I accept this loss',
  successor: 'Who takes over?',
  nobody: 'Nobody',
  offer: app => `Offer ${app.name}${app.is_restricted ? ', which has a restricted audience' : ''}`,
  appoint: successor => `Make ${successor} an administrator`,
}
const NO_SUCCESSOR = { successor: '', apps: '', appoints: false }

export const ItemList = ({ title, items }) => items.length > 0 && html`<div class="removal-list">${title}
  <ul>${items.map(({ text }) => html`<li>${formatCommands(text)}</li>`)}</ul></div>`

/** What goes with a computer (`api/losses.py`): the permanent losses, how to avoid them, and the rest. */
export function LossList({ losses }) {
  const permanent = losses.filter(loss => loss.is_permanent)
  const hints = [...new Set(permanent.map(loss => loss.hint).filter(Boolean))]
  return html`${permanent.length > 0 && html`<div class="removal-list losses">
      <${ItemList} title=${html`<b>${labels.lost}</b>`} items=${permanent} />
      ${hints.map(hint => html`<p class="muted">${formatCommands(hint)}</p>`)}</div>`}
    ${losses.map(loss => !loss.is_permanent && html`
      <p class="removal-list">${formatCommands(loss.text)}</p>`)}`
}

/** The button that confirms `losses`. If one is permanent, it works only after a checkbox is checked. */
export function LossConfirmation({ losses, label, disabled, onConfirm }) {
  const keys = listPermanentKeys(losses).join()
  const [acceptedKeys, setAcceptedKeys] = useState('')
  return html`${keys && html`<label class="choice removal-list"><input type="checkbox"
      checked=${acceptedKeys === keys}
      onChange=${event => setAcceptedKeys(event.target.checked ? keys : '')} />${labels.accept}</label>`}
    <button type="button" class="danger" disabled=${disabled || Boolean(keys) && acceptedKeys !== keys}
      onClick=${onConfirm}>${label}</button>`
}

/** Focus `button`. If it is in a confirmation, show that from its top, because the losses come first. */
export function focusFromTop(button) {
  const confirmation = button?.closest('.confirm')
  button?.focus({ preventScroll: Boolean(confirmation) })
  confirmation?.scrollIntoView({ block: 'nearest' })
}

const listPermanentKeys = losses =>
  losses.filter(loss => loss.is_permanent).map(loss => `${loss.kind}:${loss.name}`)

/** Asks who takes over. See `SuccessorOptions` and `SuccessorChoice` in `api/losses.py`. */
function SuccessorForm({ options, choice, disabled, onChange }) {
  const hasSomething = options.apps.length > 0 || options.domains.length > 0 || options.is_only_administrator
  if (!hasSomething || !options.members.length) return null
  const chosen = choice.apps.split(',').filter(Boolean)
  const chooseSuccessor = successor => {
    const usual = options.apps
      .filter(app => app.offered_to ? app.offered_to === successor : !app.is_restricted)
    const apps = usual.map(app => app.name).join()
    onChange(successor ? { successor, apps, appoints: options.is_only_administrator } : NO_SUCCESSOR)
  }
  const toggle = (name, isOn) =>
    onChange({ ...choice, apps: (isOn ? [...chosen, name] : chosen.filter(other => other !== name)).join() })
  const checkbox = (label, checked, change) => html`<label class="choice"><input type="checkbox"
    checked=${checked} aria-disabled=${disabled} onChange=${event => change(event.target.checked)} />
    ${label}</label>`
  return html`<div class="removal-list">
    <label>${labels.successor} <select value=${choice.successor}
      onChange=${event => chooseSuccessor(event.target.value)}>
      <option value="">${labels.nobody}</option>
      ${options.members.map(name => html`<option value=${name}>${name}</option>`)}</select></label>
    ${choice.successor && options.apps.map(app =>
      checkbox(labels.offer(app), chosen.includes(app.name), isOn => toggle(app.name, isOn)))}
    ${choice.successor && options.is_only_administrator
      && checkbox(labels.appoint(choice.successor), choice.appoints,
        appoints => onChange({ ...choice, appoints }))}
  </div>`
}

/**
 * The button that takes this node out of the group. It calls `leave` with the fields of the request that
 * name the successor and accept the losses.
 * With `force`, the node leaves even if it cannot hand over its data.
 */
export function LeaveButton({ label, question, force = false, busy, leave }) {
  // The choice and its losses change together, so that the user confirms only what is shown.
  const [shown, setShown] = useState()
  const { options, choice, losses } = shown ?? {}
  const focusTarget = useRef(null)
  const [load, loading, error] = useAction(async wanted => {
    const found = await request('GET', `losses?${new URLSearchParams({ force, ...wanted })}`)
    setShown({ options: await request('GET', 'successors'), choice: wanted, losses: found })
  })
  useLayoutEffect(() => { if (shown !== undefined) focusFromTop(focusTarget.current) }, [Boolean(losses)])
  if (!losses) {
    return html`<button type="button" ref=${focusTarget} aria-disabled=${loading || busy}
      onClick=${() => loading || busy || load(NO_SUCCESSOR)}>${label}</button>
      <${ErrorNotice} error=${error} />`
  }
  return html`<div class="confirm" role="group" aria-label=${question}>
    <b>${question}</b>
    <${SuccessorForm} ...${{ options, choice }} disabled=${loading} onChange=${load} />
    <${ErrorNotice} error=${error} />
    <${LossList} losses=${losses} />
    <${LossConfirmation} ...${{ losses, label }} disabled=${loading}
      onConfirm=${() => { setShown(null); leave({ force, choice, accepted: listPermanentKeys(losses) }) }} />
    <button type="button" ref=${focusTarget} onClick=${() => setShown(null)}>${texts.cancel}</button>
  </div>`
}
