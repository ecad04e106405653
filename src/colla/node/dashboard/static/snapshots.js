// The Snapshots view: the timelines of all apps, including removed ones, which have no page of their own.

import { encode, request, servicePath, session } from './api.js'
import { Card, ConfirmButton, Item, Loaded } from './components.js'
import { deleteLocally } from './snapshot.js'
import { count, formatTime, list } from './texts.js'
import { SilentNodes, Timeline, useSnapshots } from './timeline.js'
import { html } from './vendor/preact-htm.js'

const labels = {
  title: name => name ? `Snapshots of ${name}` : 'Snapshots',
  subtitle: 'Get back a file, an earlier state of an app, or an app that was removed.',
  empty: 'No online node has a snapshot of yours.',
  note: 'Snapshots share unchanged data, so their sizes do not add up. Protected ones undo even an attack, '
    + 'for seven days. Remove the attacker before you restore.',
  allApps: 'Show all apps',
  current: 'Current apps',
  summary: snapshots =>
    `${count(snapshots.length, 'snapshot')}, the latest from ${formatTime(snapshots[0].at_s)}`,
  open: 'Show timeline',
  removedTag: 'removed',
  removed: ({ owner, removed_at_s, purge_at_s }) => `Removed ${formatTime(removed_at_s)}. It belongs to ${
    owner}, and its data is kept until ${formatTime(purge_at_s)}.`,
  lost: 'This app was deleted or has another owner. Restoring a snapshot brings it back as a new app.',
  foreign: owner => `This computer keeps these snapshots for ${owner}, who can restore them.`,
  activate: 'Bring back',
  activated: name => `${name} is back. It may need a moment to start.`,
  purge: 'Delete permanently',
  confirmPurge: name => `Delete ${name} with its data? Its protected snapshots stay for 7 more days.`,
  purged: name => `${name} was deleted.`,
  free: 'Free the space',
  confirmFree: (snapshots, name) => `Delete ${count(snapshots.length, 'automatic snapshot')} of ${name} from `
    + `this computer, even if protected? ${list([...new Set(snapshots.map(one => one.owner))])} may need ${
      snapshots.length === 1 ? 'it' : 'them'} to undo an attack or a mistake.`,
  freed: name => `The automatic snapshots of ${name} were deleted from this computer.`,
}

/** Return `{id, name, snapshots, removed, isGone}` for each app. Those that are gone come first. */
function groupByApp(listing, status) {
  const ids = new Set([...listing.removed, ...listing.snapshots].map(one => one.service_id))
  return [...ids].map(id => {
    const snapshots = listing.snapshots.filter(one => one.service_id === id)
    const removed = listing.removed.find(one => one.service_id === id)
    const name = (removed ?? status.services.find(one => one.id === id))?.name ?? snapshots[0].service
    const isGone = !!removed || (snapshots.find(one => one.can_restore) ?? snapshots[0]).fate === 'lost'
    return { id, name, snapshots, removed, isGone }
  }).sort((first, second) => second.isGone - first.isGone || first.name.localeCompare(second.name))
}

export default function Snapshots({ name, status, refresh }) {
  const [listing, actions, outcome] = useSnapshots(name, refresh)
  const renderApps = () => {
    const apps = groupByApp(listing, status)
    const folded = apps.filter(app => !name && !app.isGone)
    return html`${!apps.length && html`<p>${labels.empty}</p>`}
      ${apps.filter(app => !folded.includes(app))
        .map(app => html`<${AppCard} key=${app.id} ...${app} ...${{ status, actions }} />`)}
      ${folded.length > 0 && html`<${Card} title=${labels.current}><ul class="list divided">
        ${folded.map(app => html`<${Item} key=${app.id} title=${app.name}
          detail=${labels.summary(app.snapshots)}>
          <a class="button" href=${`#/snapshots/${encode(app.name)}`}
            aria-label=${`${labels.open}: ${app.name}`}>${labels.open}</a><//>`)}</ul><//>`}
      <${SilentNodes} listing=${listing} />`
  }
  return html`<h1>${labels.title(name)}</h1><p class="subtitle">${labels.subtitle}</p>
    <div class="timelines">${outcome}<${Loaded} value=${listing}>${renderApps}<//></div>
    <p class="muted">${labels.note} ${name && html`<a href="#/snapshots">${labels.allApps}</a>`}</p>`
}

function AppCard({ name, snapshots, removed, isGone, status, actions }) {
  const { run, busy } = actions
  const isForeign = snapshots.length > 0 && !snapshots.some(one => one.can_restore)
  const automatic = snapshots.filter(({ reason, holders }) =>
    !['manual', 'diverged'].includes(reason) && holders.some(holder => holder.is_local))
  const activate = async () => {
    await request('POST', `${servicePath(name)}/activate`)
    return { message: labels.activated(name), service: name }
  }
  const purge = async () => {
    await request('DELETE', `${servicePath(name)}?purge=true`)
    return { message: labels.purged(name) }
  }
  const free = async () => {
    // The oldest goes first, so that an interruption leaves the most useful ones.
    for (const snapshot of [...automatic].reverse()) await deleteLocally(snapshot)
    return { message: labels.freed(name) }
  }
  const title = html`${name} ${removed && html`<span class="tag">${labels.removedTag}</span>`}`
  return html`<${Card} title=${title}>
    ${removed && html`<p>${labels.removed(removed)}</p><p class="buttons">
      <button type="button" class="primary" aria-disabled=${busy} onClick=${() => run(activate)}>
        ${labels.activate}</button>
      <${ConfirmButton} label=${labels.purge} question=${labels.confirmPurge(name)} busy=${busy}
        onConfirm=${() => run(purge)} /></p>`}
    ${isForeign ? html`<p>${labels.foreign(snapshots[0].owner)}</p>`
      : isGone && !removed && html`<p>${labels.lost}</p>`}
    <${Timeline} ...${{ snapshots, status, actions }} />
    ${automatic.length > 0 && !session.member && html`<p class="buttons minor">
      <${ConfirmButton} label=${labels.free} busy=${busy} question=${labels.confirmFree(automatic, name)}
        onConfirm=${() => run(free)} /></p>`}
  <//>`
}
