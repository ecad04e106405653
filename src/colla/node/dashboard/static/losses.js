// What goes with a computer, for the forecast, a removal and a departure, and the buttons that accept it.

import { request } from './api.js'
import { ErrorNotice, formatCommands, useAction } from './components.js'
import { texts } from './texts.js'
import { html, useLayoutEffect, useRef, useState } from './vendor/preact-htm.js'

const labels = {
  lost: 'This would be lost:',
  accept: 'I accept this loss',
}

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

/**
 * The button that takes this node out of the group. It calls `leave` with the fields of the request that
 * accept the losses. With `force`, the node leaves even if it cannot hand over its data.
 */
export function LeaveButton({ label, question, force = false, busy, leave }) {
  const [losses, setLosses] = useState()
  const focusTarget = useRef(null)
  const [load, loading, error] = useAction(async () => {
    setLosses(await request('GET', `losses?force=${force}`))
  })
  useLayoutEffect(() => { if (losses !== undefined) focusFromTop(focusTarget.current) }, [Boolean(losses)])
  if (!losses) {
    return html`<button type="button" ref=${focusTarget} aria-disabled=${loading || busy}
      onClick=${() => loading || busy || load()}>${label}</button><${ErrorNotice} error=${error} />`
  }
  return html`<div class="confirm" role="group" aria-label=${question}>
    <b>${question}</b>
    <${LossList} losses=${losses} />
    <${LossConfirmation} ...${{ losses, label }}
      onConfirm=${() => { setLosses(null); leave({ force, accepted: listPermanentKeys(losses) }) }} />
    <button type="button" ref=${focusTarget} onClick=${() => setLosses(null)}>${texts.cancel}</button>
  </div>`
}
