// Small things that several pages use.

import { html, useCallback, useLayoutEffect, useRef, useState } from './vendor/preact-htm.js'
import { texts } from './texts.js'

/** Something that is under way at most once, and how it went: `[run, busy, error, done, forget]`. What works next makes an old refusal go away. */
export function useAction(work, look) {
  const [how, become] = useState({})
  const busy = useRef(false)
  const run = useCallback(async (...about) => {
    if (busy.current) return undefined
    busy.current = true
    become({ busy: true })
    try {
      const done = await work(...about)
      become({ done })
      return done
    } catch (error) {
      become({ error })
      return undefined
    } finally {
      busy.current = false
      look?.()
    }
  }, [work, look])
  return [run, !!how.busy, how.error, how.done, () => become({})]
}

export const Failure = ({ error }) => error
  ? html`<div class="notice bad" role="alert"><b>${error.message}</b>${error.hint && html`<span>${error.hint}</span>`}</div>`
  : null

export const Card = ({ title, children, ...more }) => html`<section class="card" ...${more}><h2>${title}</h2>${children}</section>`

/** Today a time, else a day. What has no time has no text. */
export function moment(at_s, withSeconds = false) {
  if (!at_s) return ''
  const at = new Date(at_s * 1000), now = new Date()
  if (at.toDateString() === now.toDateString()) {
    return at.toLocaleTimeString([], { hour: '2-digit', minute: '2-digit', hourCycle: 'h23', ...withSeconds && { second: '2-digit' } })
  }
  const days = (now - at) / 86_400_000
  return at.toLocaleDateString([], days < 6 ? { weekday: 'short' } : { day: 'numeric', month: 'short' })
}

/** A day to come, with its time. */
export const day = at_s => new Date(at_s * 1000).toLocaleString([], { weekday: 'long', day: 'numeric', month: 'long', hour: '2-digit', minute: '2-digit', hourCycle: 'h23' })

export const isHere = computer => computer.status === 'online' || computer.status === 'suspected'

/** Whether the computer takes what the group wants to run. */
export const isWilling = computer => isHere(computer) && !computer.paused && !computer.draining
  && computer.agents.includes('executor') && computer.cpus > 0

export function standing(computer) {
  const { home } = texts
  if (computer.status === 'left') return home.left
  if (computer.status === 'offline') return home.gone(moment(computer.since_s))
  if (computer.status === 'suspected') return home.late
  if (computer.paused) return home.paused
  if (computer.draining) return home.draining
  return ''
}

/** A button that asks once more before it does what cannot be undone. */
export function Sure({ label, question, run, busy }) {
  const [asking, ask] = useState(null)
  const next = useRef(null)
  // The button that had the keyboard is gone.
  useLayoutEffect(() => { if (asking !== null) next.current?.focus() }, [asking])
  if (!asking) return html`<button type="button" ref=${next} aria-disabled=${busy} onClick=${() => busy || ask(true)}>${label}</button>`
  return html`<span class="sure" role="group" aria-label=${question}><b>${question}</b>
    <button type="button" class="danger" disabled=${busy} onClick=${() => { ask(false); run() }}>${label}</button>
    <button type="button" ref=${next} onClick=${() => ask(false)}>${texts.keep}</button></span>`
}
