// The "Backup and restore" tab of a stateful service. One list holds every earlier state, whether it is a
// snapshot or a backup. Next to it are the backup schedule and the previous version.

import { encode, request, servicePath, session } from './api.js'
import { Backups, describeRepository } from './backups.js'
import {
  Card, ConfirmButton, ErrorNotice, Field, Form, Item, listOrEmpty, Loading, RestorePointsLink, serviceHref,
  useAction, usePoll,
} from './components.js'
import { capitalize, formatDay, formatSize, formatTime, list, texts } from './texts.js'
import { html, useEffect, useRef, useState } from './vendor/preact-htm.js'
import PreviousVersion from './versions.js'
import { describeFinding } from './warnings.js'

const NEWEST_SHOWN = 3, DAYS_SHOWN = 5

const labels = {
  title: 'Go back in time',
  intro: 'Restore puts the data back as it was, and you can undo that. To look first, open a copy.',
  empty: 'There is no earlier state yet.',
  retention: 'While the data changes, colla keeps hourly snapshots for a day, daily ones for a week, and '
    + 'weekly ones for four weeks. If a day is missing, use the entry before it.',
  triggers: {
    hourly: 'Automatic snapshot',
    manual: 'Manual snapshot',
    update: 'Snapshot before an update',
    restore: 'Snapshot before a restore',
    import: 'Snapshot before a restore that changed secrets',
  },
  offline: 'no online node has it',
  backup: (place, { id, is_damaged, verified_s }) => `Backup ${id.slice(0, 8)} · ${place} · ${
    is_damaged ? 'damaged' : verified_s ? `verified ${formatTime(verified_s)}` : 'not verified'}`,
  listingBackups: 'Looking for backups…',
  otherBackups: 'Restore from a backup',
  create: 'Take a snapshot',
  created: 'The snapshot was taken.',
  showAll: total => `Show all ${total}`,
  busy: 'Working…',
  clone: 'Open a copy',
  cloned: 'The copy runs as a separate service. Remove it when you are done.',
  restore: 'Restore',
  confirmRestore: time =>
    `Go back to ${time}? The app restarts. The current data is kept, so you can undo this.`,
  restored: (time, size) => `The data was restored to ${time} (${size}). The app may need a moment to start.`,
  keysKept: 'The app’s stored keys stay as they are. Only a restore point brings back earlier ones.',
  undo: 'Undo',
  undone: 'The restore was undone.',
  restoreCopy: 'Restore as a copy',
  copyName: 'Name of the restored service',
  copyHint: 'A backup is restored as a new service, so this one is not changed.',
  copySubmit: 'Restore backup',
  copied: 'The backup was restored as',
  branches: 'Replaced data',
  branchesHint: 'A restore or a failover replaced this data. It is kept in case you need it.',
  branch: ({ reason, nodes, expires_at_s }) =>
    `${capitalize(reason)} · on ${list(nodes)}${expires_at_s ? ` until ${formatTime(expires_at_s)}` : ''}`,
  delete: 'Delete',
  confirmDelete: 'Delete this data permanently?',
}

export default function Restore({ selected, ...props }) {
  const { service, schedules } = props
  const [volume, refreshVolume] = usePoll(`${servicePath(service.name)}/volume`)
  const schedule = listOrEmpty(schedules).find(one => one.service === service.name) || {}
  const shared = { ...props, volume, schedule, refresh: () => { props.refresh(); refreshVolume() } }
  const version = html`<${PreviousVersion} ...${shared} />`
  // The part that a link names comes first, so that it is in view on a phone too.
  return html`${selected === 'versions' && version}
    <div class=${selected === 'backups' ? 'row last-first' : 'row'}>
      <${EarlierStates} ...${shared} /><${Backups} ...${shared} />
    </div>
    ${selected !== 'versions' && version}`
}

/** Return the backups in the schedule's repository, an `ApiError`, or undefined until they are listed. */
function useBackups(service, { repository, last_backup_s, error }) {
  const [backups, setBackups] = useState(undefined)
  // Listing starts restic and may cost money, so it is not polled.
  useEffect(() => {
    if (!repository) return undefined
    let stopped = false
    request('POST', 'backups/list', { service: service.name }).catch(failure => failure)
      .then(response => stopped || setBackups(response))
    return () => { stopped = true }
  }, [repository, last_backup_s, error])
  return repository ? backups : []
}

/**
 * Return the states that are shown at first: the newest snapshots, the newest backup, and the last state of
 * each recent day. That is a snapshot if the day has one, because only a snapshot is restored in place.
 */
function pickHighlights(snapshots, backups, all) {
  const days = [...new Set(all.map(one => formatDay(one.at_s)))].slice(0, DAYS_SHOWN)
  const lastOfDays = days.map(day => [...snapshots, ...backups].find(one => formatDay(one.at_s) === day))
  const picked = [...snapshots.slice(0, NEWEST_SHOWN), backups[0], ...lastOfDays]
  return all.filter(one => picked.includes(one))
}

function EarlierStates({ service, status, volume, schedule, refresh }) {
  const path = servicePath(service.name)
  const [showsAll, setShowsAll] = useState(false)
  const listed = useBackups(service, schedule)
  const [send, busy, error, result] = useAction(async (method, suffix, body, message) =>
    ({ ...await request(method, `${path}/${suffix}`, body), suffix, message }), refresh)
  const run = (...rest) => send('POST', ...rest)
  // The pressed button may be far below the outcome.
  const outcome = useRef(null)
  useEffect(() => {
    if (result?.message || error) outcome.current.scrollIntoView({ block: 'center' })
  }, [result, error])
  const restore = (snapshot, message) => run('volume/restore', { snapshot }, message)
  const snapshots = volume?.snapshots || [], backups = listOrEmpty(listed)
  const all = [...snapshots, ...backups].sort((a, b) => b.at_s - a.at_s)
  const shown = showsAll ? all : pickHighlights(snapshots, backups, all)
  // A branch that expires and has no acknowledged writes holds nothing that a user could miss.
  const branches = (volume?.branches || []).filter(one => one.acknowledged_writes || !one.expires_at_s)
  const renderState = ({ name, at_s, size_bytes }, description, extraButton) => html`
    <${Item} key=${name} title=${capitalize(formatTime(at_s))}
      detail=${`${description} · ${formatSize(size_bytes)}`}>${service.can_modify && html`
      <button type="button" aria-disabled=${busy}
        onClick=${() => run('volume/clone', { snapshot: name }, labels.cloned)}>${labels.clone}</button>
      <${ConfirmButton} label=${labels.restore} question=${labels.confirmRestore(formatTime(at_s))}
        busy=${busy}
        onConfirm=${() => restore(name, labels.restored(formatTime(at_s), formatSize(size_bytes)))} />
      ${extraButton}`}<//>`
  const renderEntry = one => backups.includes(one)
    ? html`<${Backup} key=${one.id} service=${service} backup=${one}
        place=${describeRepository(schedule.repository, status)} />`
    : renderState(one, labels.triggers[one.trigger] + (one.nodes.length ? '' : ` · ${labels.offline}`))
  const renderBranch = branch => renderState(branch, labels.branch(branch), html`
    <${ConfirmButton} label=${labels.delete} question=${labels.confirmDelete} busy=${busy}
      onConfirm=${() => send('DELETE', `snapshots/${encode(branch.name)}`)} />`)
  return html`<${Card} title=${labels.title}>
    ${[error, volume, listed].map(one => one instanceof Error && html`<${ErrorNotice} error=${one} />`)}
    <div role="status" ref=${outcome}>
      ${busy && html`<div class="notice">${labels.busy}</div>`}
      ${result?.message && html`<div class="notice good">
        <b>${result.message}</b>${result.findings?.map(describeFinding).join(' ')}
        ${result.undo_snapshot && html`<div class="buttons"><button type="button"
          onClick=${() => restore(result.undo_snapshot, labels.undone)}>${labels.undo}</button></div>`}
        ${result.suffix === 'volume/clone' && html`<div class="buttons">
          <a class="button" href=${serviceHref(result.name)}>${result.name}</a></div>`}
      </div>`}
    </div>
    ${!volume ? html`<${Loading} />` : all.length ? service.can_modify && html`<p>${labels.intro}</p>`
      : volume.snapshots && listed && html`<p>${labels.empty}</p>`}
    <ul class="list divided" aria-label=${labels.title}>${shown.map(renderEntry)}</ul>
    ${!listed && html`<p class="muted" role="status">${labels.listingBackups}</p>`}
    <p class="buttons">
      ${shown.length < all.length && html`
        <button type="button" onClick=${() => setShowsAll(true)}>${labels.showAll(all.length)}</button>`}
      ${service.can_modify && html`<button type="button" aria-disabled=${busy}
        onClick=${() => run('snapshots', undefined, labels.created)}>${labels.create}</button>`}
      <${RestorePointsLink} name=${service.name} />
      ${!session.readOnly && html`<a class="button" href="#/restore-backup">${labels.otherBackups}</a>`}
    </p>
    <small>${labels.retention} ${volume?.key_count > 0 && labels.keysKept}</small>
    ${branches.length > 0 && html`<h3>${labels.branches}</h3><small>${labels.branchesHint}</small>
      <ul class="list divided" aria-label=${labels.branches}>${branches.map(renderBranch)}</ul>`}
  <//>`
}

function Backup({ service, backup, place }) {
  const [isOpen, setOpen] = useState(false)
  const restore = ({ name }) =>
    request('POST', 'backups/restore', { source: { service: service.name }, id: backup.id, name })
  const describe = ({ service: name, findings, size_bytes }) => html`<span>
    ${labels.copied} <a href=${serviceHref(name)}>${name}</a>. ${texts.broughtBack(size_bytes, backup)} ${
      findings.map(describeFinding).join(' ').replaceAll('`', '')}</span>`
  return html`<${Item} title=${capitalize(formatTime(backup.at_s))} detail=${labels.backup(place, backup)}>
      <button type="button" aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>
        ${labels.restoreCopy}</button>
    <//>
    ${isOpen && html`<li><${Form} submit=${labels.copySubmit} action=${restore} done=${describe} keep>
      <${Field} label=${labels.copyName} name="name" required initial=${`${service.name}-restored`}
        hint=${labels.copyHint} /><//></li>`}`
}
