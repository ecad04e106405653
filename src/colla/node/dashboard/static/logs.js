// The Logs tab of a service: the output of all its replicas, followed live, with search and filters.

import { saveFile, servicePath, stream } from './api.js'
import { ErrorNotice } from './components.js'
import { count, formatClock, formatDay, formatTime } from './texts.js'
import { html, useEffect, useLayoutEffect, useMemo, useRef, useState } from './vendor/preact-htm.js'

const labels = {
  title: 'Log output',
  search: 'Search',
  node: 'Node',
  allNodes: 'All nodes',
  stream: 'Stream',
  streams: { '': 'stdout and stderr', stdout: 'stdout', stderr: 'stderr' },
  follow: 'Follow',
  markErrors: 'Mark stderr',
  download: 'Download',
  empty: 'No log output yet.',
  noMatch: 'No line matches.',
  summary: (shown, total) => shown === total ? count(total, 'line') : `${shown} of ${count(total, 'line')}`,
  paused: waiting => waiting ? `paused, ${waiting} new` : 'paused',
}
const TAIL_LINES = 1000
const LINES_MAX = 5000
const RECONNECT_MS = 2000
const REDRAW_MS = 150
const BOTTOM_PIXELS = 24

// Notes and the output of failed replicas have no number.
const keyOf = line => `${line.node} ${line.replica} ${line.number || `${line.at_s} ${line.text}`}`

/**
 * Follow a service's log while the browser tab is visible, because a browser has only six connections to a
 * node. Returns `[lines, error]`. A line that the node sends again after a reconnect appears once.
 */
function useLog(name) {
  const [lines, setLines] = useState([])
  const [error, setError] = useState(null)
  useEffect(() => {
    const known = new Map()
    let connection, retry = 0, redraw = 0
    const add = line => {
      const key = keyOf(line)
      if (known.has(key)) return
      known.set(key, { ...line, key })
      if (known.size > LINES_MAX) known.delete(known.keys().next().value)
      redraw ||= setTimeout(() => { redraw = 0; setLines([...known.values()]) }, REDRAW_MS)
    }
    const disconnect = () => { clearTimeout(retry); connection?.abort() }
    const connect = async () => {
      disconnect()
      if (document.hidden) return
      const { signal } = connection = new AbortController()
      const path = `${servicePath(name)}/logs?follow=true&tail=${TAIL_LINES}`
      await stream(path, signal, () => setError(null), add)
        .catch(failure => signal.aborted || setError(failure))
      if (!signal.aborted) retry = setTimeout(connect, RECONNECT_MS)
    }
    document.addEventListener('visibilitychange', connect)
    connect()
    return () => {
      disconnect()
      clearTimeout(redraw)
      document.removeEventListener('visibilitychange', connect)
    }
  }, [name])
  return [lines, error]
}

/** Return a case-insensitive pattern that matches `text` literally and keeps it in the result of `split`. */
const literalPattern = text => new RegExp(`(${text.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&')})`, 'i')

const highlight = (text, pattern) => !pattern ? text
  : text.split(pattern).map((part, index) => index % 2 ? html`<mark>${part}</mark>` : part)

/** Leave out the day on today's lines, which are most of them. */
const formatLineTime = at_s => (formatDay(at_s) === 'today' ? formatClock : formatTime)(at_s, true)

const LogLines = ({ lines, pattern }) => lines.map(line => html`
  <span key=${line.key} class=${line.stream}><i>${formatLineTime(line.at_s, true)} ${line.node}</i> ${
    highlight(line.text, pattern)}${'\n'}</span>`)

export default function Logs({ service }) {
  const [live, error] = useLog(service.name)
  const [frozen, setFrozen] = useState(null)
  const [filter, setFilter] = useState({ search: '', node: '', stream: '' })
  const [marksErrors, setMarksErrors] = useState(false)
  const output = useRef(null)
  const lines = frozen || live
  const [shown, rendered] = useMemo(() => {
    const pattern = filter.search && literalPattern(filter.search)
    const found = lines.filter(line => (!pattern || pattern.test(line.text))
      && [line.node, ''].includes(filter.node) && [line.stream, ''].includes(filter.stream))
    return [found, html`<${LogLines} lines=${found} pattern=${pattern} />`]
  }, [lines, filter])
  useLayoutEffect(() => {
    if (!frozen) output.current.scrollTop = output.current.scrollHeight
  }, [shown, frozen])
  // Scrolling up stops following, so that the lines stay where they are while they are read.
  const lastTop = useRef(0)
  const onScroll = ({ target }) => {
    const isAbove = target.scrollHeight - target.scrollTop - target.clientHeight > BOTTOM_PIXELS
    if (!frozen && isAbove && target.scrollTop < lastTop.current) setFrozen(live)
    lastTop.current = target.scrollTop
  }
  const set = name => event => setFilter({ ...filter, [name]: event.target.value })
  const download = () => saveFile(`${service.name}.log`, new Blob(
    shown.map(line =>
      `${new Date(line.at_s * 1000).toISOString()} ${line.node} ${line.stream} ${line.text}\n`)))
  const waiting = frozen && live.length - 1 - live.indexOf(frozen.at(-1))
  return html`<section class="card" aria-label=${labels.title}>
    <div class="toolbar">
      <input type="search" aria-label=${labels.search} placeholder=${labels.search}
        onInput=${set('search')} />
      <select aria-label=${labels.node} onChange=${set('node')}>
        <option value="">${labels.allNodes}</option>
        ${[...new Set(live.map(line => line.node))].sort()
          .map(node => html`<option key=${node}>${node}</option>`)}
      </select>
      <select aria-label=${labels.stream} onChange=${set('stream')}>
        ${Object.entries(labels.streams).map(([key, text]) => html`<option value=${key}>${text}</option>`)}
      </select>
      <label class="choice"><input type="checkbox" checked=${!frozen}
        onChange=${event => setFrozen(event.target.checked ? null : live)} />${labels.follow}</label>
      <label class="choice"><input type="checkbox" checked=${marksErrors}
        onChange=${event => setMarksErrors(event.target.checked)} />${labels.markErrors}</label>
      <button type="button" onClick=${download}>${labels.download}</button>
    </div>
    <${ErrorNotice} error=${error} />
    <pre class=${`log ${marksErrors ? 'marks-errors' : ''}`} role="region" tabindex="0" ref=${output}
      aria-label=${service.name} onScroll=${onScroll}
      >${shown.length ? rendered : html`<i>${lines.length ? labels.noMatch : labels.empty}</i>`}</pre>
    <small>${labels.summary(shown.length, lines.length)}${frozen && ` · ${labels.paused(waiting)}`}</small>
  </section>`
}
