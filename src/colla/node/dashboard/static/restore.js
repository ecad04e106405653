// The "Backup and restore" tab of a stateful service: its timeline, with its backups among the snapshots.
// Next to it are the backup schedule and the previous version.

import { request, servicePath } from './api.js'
import { Backups, describeRepository } from './backups.js'
import { ErrorNotice, Field, Form, listOrEmpty, serviceHref, usePoll } from './components.js'
import { TimelineRow } from './snapshot.js'
import { formatTime, texts } from './texts.js'
import { AppTimeline } from './timeline.js'
import { html, useEffect, useState } from './vendor/preact-htm.js'
import { PreviousVersion } from './versions.js'
import { describeFinding } from './warnings.js'

const labels = {
  backup: (place, { is_damaged }) => `${is_damaged ? 'Damaged backup' : 'Backup'} · ${place}`,
  verification: ({ id, is_damaged, verified_s }) => `Backup ${id.slice(0, 8)} ${
    is_damaged ? 'is damaged' : verified_s ? `was verified ${formatTime(verified_s)}` : 'is not verified'}.`,
  lostFiles: names => `It lacks the files that a disk had damaged, including ${names.join(', ')}.`,
  listingBackups: 'Looking for backups…',
  otherBackups: 'Restore from a backup',
  copyName: 'Name of the restored service',
  copyHint: 'A backup is restored as a new service, so this one is not changed.',
  copySubmit: 'Restore backup',
  copied: 'The backup was restored as',
}

export default function Restore({ selected, ...props }) {
  const { service, schedules } = props
  const [volume, refreshVolume] = usePoll(`${servicePath(service.name)}/volume`)
  const schedule = listOrEmpty(schedules).find(one => one.service === service.name && !one.member) || {}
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
function useBackups(service, { repository, last_backup_s, error, is_lost }) {
  const [backups, setBackups] = useState(undefined)
  // Listing starts restic and may cost money, so it is not polled.
  useEffect(() => {
    if (!repository || is_lost) return undefined
    let stopped = false
    request('POST', 'backups/list', { service: service.name })
      .then(found => found.filter(backup => !backup.is_of_other_service), failure => failure)
      .then(response => stopped || setBackups(response))
    return () => { stopped = true }
  }, [repository, last_backup_s, error])
  return repository && !is_lost ? backups : []
}

function EarlierStates({ service, status, schedule, refresh }) {
  const listed = useBackups(service, schedule)
  const renderBackup = backup => html`<${Backup} key=${backup.id} ...${{ service, backup }}
    place=${describeRepository(schedule.repository, status)} />`
  return html`<${AppTimeline} backups=${listOrEmpty(listed)} ...${{ service, status, refresh, renderBackup }}>
    <${ErrorNotice} error=${listed instanceof Error && listed} />
    ${!listed && html`<p class="muted" role="status">${labels.listingBackups}</p>`}
    <p><small><a href="#/restore-backup">${labels.otherBackups}</a></small></p>
  <//>`
}

function Backup({ service, backup, place }) {
  const [isOpen, setOpen] = useState(false)
  const restore = ({ name }) =>
    request('POST', 'backups/restore', { source: { service: service.name }, id: backup.id, name })
  const describe = ({ service: name, findings, size_bytes }) => html`<span>
    ${labels.copied} <a href=${serviceHref(name)}>${name}</a>. ${texts.broughtBack(size_bytes, backup)} ${
      findings.map(describeFinding).join(' ').replaceAll('`', '')}</span>`
  return html`<${TimelineRow} at_s=${backup.at_s} title=${labels.backup(place, backup)}
    kind=${backup.is_damaged || backup.lost_files?.length ? 'attention' : 'backup'}
    isOpen=${isOpen} toggle=${() => setOpen(!isOpen)}>
    <p>${labels.verification(backup)}</p>
    ${backup.lost_files?.length > 0 && html`<p>${labels.lostFiles(backup.lost_files)}</p>`}
    <${Form} submit=${labels.copySubmit} action=${restore} done=${describe} keep>
      <${Field} label=${labels.copyName} name="name" required initial=${`${service.name}-restored`}
        hint=${labels.copyHint} /><//>
  <//>`
}
