// The Restore points view. It does not depend on a service's page, which is gone after a purge.

import { download, encode, request, session } from './api.js'
import {
  Card, ConfirmButton, ErrorNotice, Item, listOrEmpty, Loaded, serviceHref, useAction, usePoll,
} from './components.js'
import { capitalize, count, formatSize, formatTime, list } from './texts.js'
import { html, useEffect, useRef, useState } from './vendor/preact-htm.js'
import { describeFinding } from './warnings.js'

const NEWEST_SHOWN = 3
// Each listing asks all nodes, and measures the volumes of this one.
const POLL_INTERVAL_MS = 15_000

const labels = {
  title: name => name ? `Restore points of ${name}` : 'Restore points',
  subtitle: 'For seven days, they undo a purge, a takeover or an attack. Only the owner of a computer can '
    + 'delete those that it keeps. After an attack, remove the attacker first.',
  empty: 'No online node has a restore point of yours.',
  silent: nodes => `These nodes did not answer, and may have more: ${list(nodes)}.`,
  allServices: 'Show all services',
  situations: {
    lost: () => 'It was removed or has another owner, so it comes back as a new service.',
    owned: ({ has_volume }) => `A restore replaces its ${has_volume ? 'data, ' : ''}program and secrets.`,
    foreign: ({ owner }) => `This computer keeps them for ${owner}, who can restore them.`,
  },
  reasons: {
    scheduled: 'Scheduled',
    daily: 'Daily',
    primary: 'Before a change of primary',
    update: 'Before an update',
    transfer: 'Before a change of owner',
    restore: 'Before a restore',
    emptied: 'Before it was emptied',
    removal: 'Before its removal',
  },
  describe: (point, member) => [
    labels.reasons[point.reason],
    `on ${point.node}`,
    point.owner !== member && `owned by ${point.owner}`,
    `version ${point.version}`,
    formatSize(point.size_bytes),
    point.key_count && count(point.key_count, 'key'),
    point.protected_until_s && `protected until ${formatTime(point.protected_until_s)}`,
    !point.is_confirmed && 'no second node confirms it',
  ].filter(Boolean).join(' · '),
  showAll: total => `Show all ${total}`,
  busy: 'Working…',
  restore: 'Restore',
  confirmInPlace: ({ service, at_s, has_volume }) => has_volume
    ? `Restore the data, program and secrets of ${service} from ${
      formatTime(at_s)}? The current data is kept as “Replaced data”.`
    : `Restore the program, secrets and stored keys of ${service} from ${formatTime(at_s)}?`,
  confirmAsNew: ({ service, at_s }) => `Restore ${service} from ${formatTime(at_s)}, as a new service?`,
  trust: node => `${node} supplies the program, so choose a node that you trust.`,
  restored: name => `Restored ${name}. It may need a moment to start.`,
  contents: ({ has_volume, size_bytes, key_count }) =>
    `${has_volume ? `${formatSize(size_bytes)} of data and ` : ''}${count(key_count, 'stored key')}`,
  broughtBack: point =>
    `This brought back the program with ${labels.contents(point)}, from ${formatTime(point.at_s, true)}.`,
  fuller: point => `The earlier restore point from ${formatTime(point.at_s, true)} on ${
    point.node} has more: ${labels.contents(point)}.`,
  replacedData: 'Get the later data back',
  clone: 'Open a copy',
  export: 'Export',
  exported: 'The archive was downloaded. It is not encrypted.',
  space: size => `They take ${size} on this computer, together with the service’s snapshots.`,
  remoteSpace: (size, node) => `They take ${size} on ${node}. Only a person at that computer can free it.`,
  free: 'Free the space',
  confirmFree: (points, name) => `Delete ${count(points.length, 'restore point')} of ${name} from this `
    + `computer? ${list([...new Set(points.map(point => point.owner))])} may need ${
      points.length === 1 ? 'it' : 'them'} to undo an attack or a mistake.`,
  freed: name => `The restore points of ${name} were deleted from this computer.`,
}

/** Return the newest of `points` before `point` with more keys, or with a volume of over twice the size. */
function findFuller(point, points) {
  const fuller = points.filter(other => other.can_restore && other.at_s <= point.at_s
    && (other.key_count > point.key_count || other.has_volume && other.size_bytes > 2 * point.size_bytes))
  return fuller.find(other => other.is_own) || fuller[0]
}

async function restore(point, asCopy, advice) {
  const body = { node: point.node, service_id: point.service_id, as_copy: asCopy }
  const response = await request('POST', `restore-points/${encode(point.id)}/restore`, body)
  const contents = labels.broughtBack({ ...point, key_count: response.key_count })
  return { ...response, message: labels.restored(response.service), contents, advice }
}

async function exportArchive({ id, service, service_id }) {
  await download(`restore-point-archive?service_id=${service_id}&id=${encode(id)}`, `${service}-${id}.tar`)
  return { message: labels.exported }
}

async function free(points, name) {
  // The oldest goes first, so that an interruption leaves the most useful ones.
  for (const { id } of [...points].reverse()) await request('DELETE', `local-restore-points/${encode(id)}`)
  return { message: labels.freed(name) }
}

function findSituation(points) {
  const restorable = points.find(point => point.can_restore)
  if (!restorable) return 'foreign'
  return restorable.restores_in_place ? 'owned' : 'lost'
}

/** Return the restore points of each service. The services that the user has lost come first. */
function groupByService(points) {
  const rank = group => Object.keys(labels.situations).indexOf(findSituation(group))
  return [...new Set(points.map(point => point.service_id))]
    .map(id => points.filter(point => point.service_id === id))
    .sort((first, second) => rank(first) - rank(second))
}

export default function RestorePoints({ name, status }) {
  const [listing, refreshListing] = usePoll(`restore-points?service=${encode(name)}`, POLL_INTERVAL_MS)
  const [usages, refreshUsages] = usePoll('local-restore-points', POLL_INTERVAL_MS)
  const [run, busy, error, result] =
    useAction((action, ...args) => action(...args), () => { refreshListing(); refreshUsages() })
  // The pressed button may be far below the outcome.
  const outcome = useRef(null)
  useEffect(() => {
    if (busy || result || error) outcome.current.scrollIntoView({ block: 'center' })
  }, [busy, result, error])
  const renderService = points => html`<${ServicePoints} key=${points[0].service_id}
    usage=${listOrEmpty(usages).find(usage => usage.service_id === points[0].service_id)}
    ...${{ points, status, run, busy }} />`
  return html`<h1>${labels.title(name)}</h1><p class="subtitle">${labels.subtitle}</p>
    <div role="status" ref=${outcome}>
      <${ErrorNotice} error=${error} />
      ${busy && html`<div class="notice">${labels.busy}</div>`}
      ${result && html`<div class=${result.advice ? 'notice' : 'notice good'}>
        <b>${result.message}</b>${result.contents} ${result.advice} ${
          result.findings?.map(describeFinding).join(' ').replaceAll('`', '')}
        ${result.service && html`<div class="buttons">
          <a class="button" href=${serviceHref(result.service)}>${result.service}</a>
          ${result.undo_snapshot && html`
            <a class="button" href=${serviceHref(result.service, 'restore')}>${labels.replacedData}</a>`}
        </div>`}
      </div>`}
    </div>
    <${ErrorNotice} error=${usages instanceof Error && usages} />
    <${Loaded} value=${listing}>${({ points, silent_nodes }) => html`
      ${silent_nodes.length > 0 && html`<div class="notice">${labels.silent(silent_nodes)}</div>`}
      ${points.length ? groupByService(points).map(renderService) : html`<p>${labels.empty}</p>`}`}
    <//>
    ${name && html`<p><a href="#/restore-points">${labels.allServices}</a></p>`}`
}

/** The restore points of one service on all nodes, newest first, and their `usage` of this node's disk. */
function ServicePoints({ points, usage, status, run, busy }) {
  const [showsAll, setShowsAll] = useState(false)
  const name = points[0].service
  const isAtNode = !session.member
  const local = points.filter(point => point.is_local)
  // An attack causes new restore points, which must not hide the protected ones from before it.
  const main = points.filter((point, index) => showsAll || index < NEWEST_SHOWN || point.protected_until_s)
  const suggested = main.map(point => findFuller(point, points))
  const shown = points.filter(point => main.includes(point) || suggested.includes(point))
  const renderPoint = point => {
    const fuller = findFuller(point, points)
    const advice = fuller && labels.fuller(fuller)
    const warn = question =>
      [question, advice, !point.is_own && labels.trust(point.node)].filter(Boolean).join(' ')
    const question = point.restores_in_place ? labels.confirmInPlace(point) : labels.confirmAsNew(point)
    return html`<${Item} key=${point.node + point.id} title=${capitalize(formatTime(point.at_s, true))}
      detail=${labels.describe(point, status.node.member_name)}>
      ${point.is_local && isAtNode && html`<button type="button" aria-disabled=${busy}
        onClick=${() => run(exportArchive, point)}>${labels.export}</button>`}
      ${point.can_restore && point.restores_in_place && html`<${ConfirmButton} label=${labels.clone}
        question=${warn(labels.confirmAsNew(point))} busy=${busy}
        onConfirm=${() => run(restore, point, true, advice)} />`}
      ${point.can_restore && html`<${ConfirmButton} label=${labels.restore} question=${warn(question)}
        busy=${busy} onConfirm=${() => run(restore, point, !point.restores_in_place, advice)} />`}
    <//>`
  }
  const size = usage && formatSize(usage.size_bytes)
  return html`<${Card} title=${name}>
    <p>${labels.situations[findSituation(points)](points[0])}</p>
    <ul class="list divided" aria-label=${labels.title(name)}>${shown.map(renderPoint)}</ul>
    ${usage && html`<p class="muted">
      ${isAtNode ? labels.space(size) : labels.remoteSpace(size, status.node.name)}</p>`}
    <p class="buttons">
      ${shown.length < points.length && html`
        <button type="button" onClick=${() => setShowsAll(true)}>${labels.showAll(points.length)}</button>`}
      ${local.length > 0 && isAtNode && html`<${ConfirmButton} label=${labels.free} busy=${busy}
        question=${labels.confirmFree(local, name)} onConfirm=${() => run(free, local, name)} />`}
    </p>
  <//>`
}
