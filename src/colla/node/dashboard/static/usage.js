// Graphs of CPU, memory, disk and requests, for one service or for each node of the group.

import { encode } from './api.js'
import { Card, Field, Loaded, serviceHref, usePoll } from './components.js'
import { formatClock, formatDay, formatSize, formatTime, list } from './texts.js'
import { html, useState } from './vendor/preact-htm.js'

const POLL_INTERVAL_MS = 5000
const HEIGHT = 100
const TICK_MINUTES = [15, 360, 2880] // The distances between the labels of a time axis.
const TICKS_MAX = 4

const labels = {
  period: 'Period',
  periods: [['hour', 'Last hour'], ['day', 'Last 24 hours'], ['week', 'Last 7 days']],
  total: 'Usage on all nodes',
  byNode: 'Now, by node',
  services: 'Services',
  node: 'Node',
  service: 'Service',
  of: total => ` of ${total}`,
  peak: value => `Peak ${value}`,
  unmeasured: 'Not measured',
  explanation: '100% CPU is one busy core. Requests count on the node whose gateway received them, '
    + 'and errors are responses with a 5xx status.',
  wholeComputer: 'The values of a node are those of its whole computer.',
  partial: names => `For ${list(names)}, this is only the part on your own nodes.`,
  silent: nodes => `Not included, because no usage was reported: ${list(nodes)}.`,
}

const formatCpu = cores => `${Math.round(cores * 1000) / 10}%`
const formatRate = perS => `${Number(perS.toFixed(perS < 10 ? 2 : 0))}/s`
// These round a peak up to a value whose half is a round number too.
const roundDecimal = min => peak => [2, 4, 10]
  .map(factor => factor * 10 ** Math.floor(Math.log10(Math.max(peak, min)))).find(top => top >= peak)
const roundBinary = peak => 2 ** Math.ceil(Math.log2(Math.max(peak, 2048)))
const MEASURES = [
  { field: 'cpu_cores', label: 'CPU', format: formatCpu, roundUp: roundDecimal(0.01) },
  { field: 'memory_bytes', label: 'Memory', format: formatSize, roundUp: roundBinary },
  { field: 'disk_bytes', label: 'Disk', format: formatSize, roundUp: roundBinary },
  { field: 'requests_per_s', label: 'Requests', format: formatRate, roundUp: roundDecimal(0.1) },
  { field: 'errors_per_s', label: 'Errors', format: formatRate, roundUp: roundDecimal(0.1) },
]
const formatValue = (format, value) => value === null ? '–' : format(value)

export default function Usage({ service }) {
  const [period, setPeriod] = useState('hour')
  const [report] = usePoll(`stats?period=${period}&service=${encode(service?.name || '')}`, POLL_INTERVAL_MS)
  return html`
    <div class="usage-period"><${Field} label=${labels.period} options=${labels.periods}
      onChange=${event => setPeriod(event.target.value)} /></div>
    <${Loaded} value=${report}>${loaded => html`
      <${service ? ServiceUsage : GroupUsage} report=${loaded} />
      <${Notes} report=${loaded} isGroup=${!service} />`}
    <//>`
}

const ServiceUsage = ({ report }) => html`
  <${Card} title=${labels.total}><${Graphs} usage=${report.services[0].usage} report=${report} /><//>
  <${UsageTable} title=${labels.byNode} column=${labels.node} rows=${report.services[0].nodes} />`

const GroupUsage = ({ report }) => html`
  ${report.services.length > 0 && html`<${UsageTable} title=${labels.services} column=${labels.service}
    rows=${report.services.map(one => one.usage)} href=${name => `${serviceHref(name)}/usage`} />`}
  ${report.nodes.map(node => html`<${Card} key=${node.usage.name} title=${node.usage.name}>
    <${Graphs} usage=${node.usage} totals=${node} report=${report} /><//>`)}`

function Notes({ report, isGroup }) {
  const partial = report.services.filter(one => one.is_partial).map(one => one.usage.name)
  const notes = [
    report.silent_nodes.length > 0 && labels.silent(report.silent_nodes),
    partial.length > 0 && labels.partial(partial), isGroup && labels.wholeComputer, labels.explanation,
  ]
  return html`<p class="muted">${notes.filter(Boolean).join(' ')}</p>`
}

const UsageTable = ({ title, column, rows, href }) => html`<${Card} title=${title}>
  <div class="usage-table" role="region" tabindex="0" aria-label=${title}><table>
    <thead><tr>
      ${[column, ...MEASURES.map(one => one.label)].map(label => html`<th scope="col">${label}</th>`)}
    </tr></thead>
    <tbody>${rows.map(({ name, current }) => html`<tr key=${name}>
      <th scope="row">${href ? html`<a href=${href(name)}>${name}</a>` : name}</th>
      ${MEASURES.map(({ field, format }) => html`<td>${formatValue(format, current[field])}</td>`)}
    </tr>`)}</tbody>
  </table></div>
<//>`

const Graphs = ({ usage, totals, report }) => html`<div class="graphs">${MEASURES.map(measure => html`
  <${Graph} key=${measure.field} ...${measure} report=${report} current=${usage.current[measure.field]}
    values=${usage.history.map(step => step[measure.field])} total=${totals?.[measure.field]} />`)}</div>`

/** Return the labels of a time axis as `[position from 0 to 1, text]`, at round times of the local clock. */
function listTicks(start_s, length_s) {
  const minutes = TICK_MINUTES.find(one => one * 60 * TICKS_MAX >= length_s) || TICK_MINUTES.at(-1)
  const format = minutes < 1440 ? formatClock : formatDay
  const ticks = []
  for (let tick = 0, share = 0; share <= 1; tick++) {
    const at_s = new Date(start_s * 1000).setHours(0, tick * minutes, 0, 0) / 1000
    share = (at_s - start_s) / length_s
    if (share >= 0 && share <= 1) ticks.push([share, format(at_s)])
  }
  return ticks
}

/** A bar for each step, up to `total` or else to the peak. A step that was not measured has no bar. */
function Graph({ label, format, roundUp, values, current, total, report }) {
  const [hovered, hover] = useState(null)
  const measured = values.filter(value => value !== null)
  const peak = Math.max(0, ...measured)
  const top = total >= peak && total || roundUp(peak)
  const path = values.map((value, step) =>
    value === null ? '' : `M${step} ${HEIGHT}v${-Math.max(2, value / top * HEIGHT)}h1V${HEIGHT}Z`).join('')
  const summary = measured.length ? labels.peak(format(peak)) : labels.unmeasured
  const ticks = listTicks(report.start_s, (values.length || 1) * report.step_s)
  const describeStep = step =>
    `${formatTime(report.start_s + step * report.step_s)}: ${formatValue(format, values[step])}`
  const onPointerMove = ({ clientX, currentTarget }) => {
    const { left, width } = currentTarget.getBoundingClientRect()
    hover(Math.max(0, Math.min(values.length - 1, Math.floor((clientX - left) / width * values.length))))
  }
  return html`<figure>
    <figcaption>${label} <b>${formatValue(format, current)}</b>
      ${total > 0 && html`<small>${labels.of(format(total))}</small>`}</figcaption>
    <div class="value-axis" aria-hidden="true">
      ${[top, top / 2, 0].map(value => html`<small>${format(value)}</small>`)}</div>
    <svg viewBox=${`0 0 ${values.length || 1} ${HEIGHT}`} preserveAspectRatio="none" role="img"
      aria-label=${`${label}: ${summary}`} onPointerMove=${onPointerMove} onPointerLeave=${() => hover(null)}>
      <path d=${path} />
    </svg>
    <div class="time-axis" aria-hidden="true">${ticks
      .map(([share, text]) => html`<small style=${{ left: `${100 * share}%` }}>${text}</small>`)}</div>
    <small>${hovered === null || !values.length ? summary : describeStep(hovered)}</small>
  </figure>`
}
