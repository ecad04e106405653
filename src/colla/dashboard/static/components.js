// Components, hooks and helpers that several views share.

import { encode } from './api.js'
import { formatTime, texts } from './texts.js'
import { html, useCallback, useLayoutEffect, useRef, useState } from './vendor/preact-htm.js'

/**
 * Wrap an async action so that only one call runs at a time. Returns `[run, busy, error, result, reset]`.
 * Each call clears the previous error and result, and calls `refresh` (if given) when it ends.
 */
export function useAction(action, refresh) {
  const [state, setState] = useState({})
  const running = useRef(false)
  const run = useCallback(async (...args) => {
    if (running.current) return undefined
    running.current = true
    setState({ busy: true })
    try {
      const result = await action(...args)
      setState({ result })
      return result
    } catch (error) {
      setState({ error })
      return undefined
    } finally {
      running.current = false
      refresh?.()
    }
  }, [action, refresh])
  return [run, !!state.busy, state.error, state.result, () => setState({})]
}

/** Return a submit handler that passes the form element to `handler` instead of loading a new page. */
export const handleSubmit = handler => event => { event.preventDefault(); handler(event.target) }

/** Return a polled list, or an empty list if it is not loaded or its request failed. */
export const listOrEmpty = response => Array.isArray(response) ? response : []

export const serviceHref = name => `#/service/${encode(name)}`

/** Return the names of the nodes that run a replica of the service. */
export const runningNodes = service => [...new Set(service.locations.map(replica => replica.node_name))]

/** Return whether the node is online, or only suspected to have failed. */
export const isUp = node => node.status === 'online' || node.status === 'suspected'

/** Describe a node that is not simply online. Returns an empty string otherwise. */
export function describeNodeStatus(node) {
  const labels = texts.nodeStatus
  if (node.incompatibility && !isUp(node)) return labels.incompatible
  if (node.status === 'left') return labels.shutDown
  if (node.status === 'offline') return labels.offline(formatTime(node.since_s))
  if (node.status === 'suspected') return labels.suspected
  if (node.paused) return labels.paused
  if (node.draining) return labels.draining
  return ''
}

export const ErrorNotice = ({ error }) => error
  ? html`<div class="notice bad" role="alert">
      <b>${error.message}</b>${error.hint && html`<span>${error.hint}</span>`}
    </div>`
  : null

export const Card = ({ title, children, ...attributes }) =>
  html`<section class="card" ...${attributes}><h2>${title}</h2>${children}</section>`

/** A description list. `rows` is an array of `[label, value]`. */
export const Properties = ({ rows }) => html`<dl class="properties">
  ${rows.map(([label, value]) => html`<div key=${label}><dt>${label}</dt><dd>${value}</dd></div>`)}
</dl>`

/** Draw a response of `POST qr`. */
export const QrCode = ({ qr, label }) => html`
  <svg class="qr-code" viewBox=${`0 0 ${qr.size} ${qr.size}`} role="img" aria-label=${label}>
    <path d=${qr.path} />
  </svg>`

/** A replica count, with buttons to change it if `editable` is set. */
export const ReplicaStepper = ({ count, max, label, editable, busy, onChange }) => html`<p class="stepper">
  ${editable && html`<button type="button" aria-label=${texts.scaleDown} aria-disabled=${busy}
    disabled=${count <= 1} onClick=${() => onChange(count - 1)}>−</button>`}
  <span>${label}</span>
  ${editable && html`<button type="button" aria-label=${texts.scaleUp} aria-disabled=${busy}
    disabled=${count >= max} onClick=${() => onChange(count + 1)}>+</button>`}
</p>`

/** A button that asks for confirmation before it calls `onConfirm`. */
export function ConfirmButton({ label, question, onConfirm, busy }) {
  const [open, setOpen] = useState(null)
  const focusTarget = useRef(null)
  // Opening or closing the prompt removes the focused button, so the focus must be moved explicitly.
  useLayoutEffect(() => { if (open !== null) focusTarget.current?.focus() }, [open])
  if (!open) {
    return html`<button type="button" ref=${focusTarget} aria-disabled=${busy}
      onClick=${() => busy || setOpen(true)}>${label}</button>`
  }
  return html`<span class="confirm" role="group" aria-label=${question}>
    <b>${question}</b>
    <button type="button" class="danger" disabled=${busy}
      onClick=${() => { setOpen(false); onConfirm() }}>${label}</button>
    <button type="button" ref=${focusTarget} onClick=${() => setOpen(false)}>${texts.cancel}</button>
  </span>`
}
