// The Backups tab of a stateful service: its schedule, its backups, and restoring one.

import { request, servicePath } from './api.js'
import {
  ActionButton, Card, Copyable, Field, Form, Item, Loaded, Properties, serviceHref, usePoll, Warning,
} from './components.js'
import { count, formatDateTime, formatSize } from './texts.js'
import { html, useEffect, useState } from './vendor/preact-htm.js'
import { describeFinding } from './warnings.js'

const labels = {
  notOwner: owner => `Only ${owner} can see and change the backups of this service.`,
  schedule: 'Schedule',
  off: 'Backups are off. Snapshots are stored with the volume, so only a backup survives the loss of all its '
    + 'nodes.',
  repository: 'Repository',
  repositoryHint: 'member:NAME for a node of that member, who cannot read the backups. Or a directory on '
    + 'another disk, sftp:USER@HOST:/PATH or s3:https://HOST/BUCKET. It is created if it does not exist.',
  interval: 'How often',
  intervals: [[3600, 'Every hour'], [21600, 'Every 6 hours'], [86400, 'Every day'], [604800, 'Every week']],
  otherInterval: seconds => `Every ${count(Math.round(seconds / 60), 'minute')}`,
  keyId: 'Access key ID',
  secretKey: 'Secret access key',
  existing: 'The repository already exists',
  recoveryKey: 'Recovery key',
  enable: 'Turn on backups',
  change: 'Change the schedule',
  save: 'Save schedule',
  keyTitle: 'Save this recovery key outside the group.',
  keyHint: 'Without it, nobody can read the backups after the group is lost.',
  keySaved: 'I have saved it',
  last: 'Last backup',
  never: 'None yet',
  verified: 'Last verified',
  sampled: 'Data last read back',
  condition: ({ is_damaged, verified_s }) =>
    is_damaged ? 'damaged' : verified_s ? `verified ${formatDateTime(verified_s)}` : 'not verified',
  next: 'Next',
  running: node => `Running on ${node} now`,
  run: 'Back up now',
  ran: ({ files, added_bytes, findings }) =>
    `Backed up ${count(files, 'file')}, with ${formatSize(added_bytes)} of new data. `
    + findings.map(describeFinding).join(' '),
  retry: 'Try again now',
  disable: 'Turn off',
  confirmDisable: 'Stop making backups? The existing ones are kept.',
  backups: 'Backups',
  empty: 'There are no backups yet.',
  restore: 'Restore',
  restoreName: 'Name of the restored service',
  restoreHint: 'A backup is restored as a new service, so this one is not changed.',
  restoreSubmit: 'Restore backup',
  restored: 'The backup now runs as',
}

export default function Backups({ service, status }) {
  const isOwner = service.owner === status.node.member_name
  const [schedules, refresh] = usePoll(isOwner && 'backup-schedules')
  const [recoveryKey, setRecoveryKey] = useState('')
  if (!isOwner) return html`<p class="muted">${labels.notOwner(service.owner)}</p>`
  return html`
    ${recoveryKey && html`<div class="notice" role="status">
      <b>${labels.keyTitle}</b><span>${labels.keyHint}</span><${Copyable} text=${recoveryKey} />
      <div class="buttons">
        <button type="button" onClick=${() => setRecoveryKey('')}>${labels.keySaved}</button></div>
    </div>`}
    <${Loaded} value=${schedules}>${all => {
      const schedule = all.find(one => one.service === service.name) || {}
      return html`<div class="row even">
        <${Schedule} ...${{ service, schedule, setRecoveryKey, refresh }} />
        ${schedule.repository && html`<${BackupList} ...${{ service, schedule }} />`}
      </div>`
    }}<//>`
}

function Schedule({ service, schedule, setRecoveryKey, refresh }) {
  const path = servicePath(service.name)
  const form = html`<${ScheduleForm} ...${{ path, schedule, setRecoveryKey, refresh }} />`
  if (!schedule.interval_s) return html`<${Card} title=${labels.schedule}><p>${labels.off}</p>${form}<//>`
  const run = { action: () => request('POST', `${path}/backups`), done: labels.ran, refresh }
  const problem = schedule.findings.map(describeFinding).join(' ') || schedule.error
  return html`<${Card} title=${labels.schedule}>
    ${problem && html`<${Warning} text=${problem}><${ActionButton} label=${labels.retry} ...${run} /><//>`}
    <${Properties} rows=${[
      [labels.repository, schedule.repository],
      [labels.interval, listIntervals(schedule).find(([seconds]) => seconds === schedule.interval_s)[1]],
      [labels.last, schedule.last_backup_s ? formatDateTime(schedule.last_backup_s) : labels.never],
      [labels.verified, schedule.last_verified_s ? formatDateTime(schedule.last_verified_s) : labels.never],
      [labels.sampled, schedule.last_check_s ? formatDateTime(schedule.last_check_s) : labels.never],
      [labels.next,
        schedule.running_on ? labels.running(schedule.running_on) : formatDateTime(schedule.due_s)],
    ]} />
    <div class="buttons">
      <${ActionButton} label=${labels.run} ...${run} />
      <${ActionButton} label=${labels.disable} question=${labels.confirmDisable} refresh=${refresh}
        action=${() => request('DELETE', `${path}/backup-schedule`)} />
    </div>
    <details class="spaced"><summary>${labels.change}</summary>${form}</details>
  <//>`
}

/** Return the intervals to offer, including one that `colla backup enable` has set. */
const listIntervals = ({ interval_s }) => !interval_s || labels.intervals.some(([one]) => one === interval_s)
  ? labels.intervals : [[interval_s, labels.otherInterval(interval_s)], ...labels.intervals]

function ScheduleForm({ path, schedule, setRecoveryKey, refresh }) {
  const [address, setAddress] = useState(schedule.repository || '')
  const save = async ({ address, interval_s, recovery_key, ...credentials }) => {
    const given = Object.fromEntries(Object.entries(credentials).filter(([, value]) => value))
    const response = await request('POST', `${path}/backup-schedule`,
      { repository: { address, recovery_key, credentials: given }, interval_s: Number(interval_s) })
    setRecoveryKey(response.recovery_key)
  }
  return html`<${Form} submit=${schedule.interval_s ? labels.save : labels.enable} action=${save} keep
    refresh=${refresh}>
    <${Field} label=${labels.repository} name="address" required initial=${schedule.repository}
      hint=${labels.repositoryHint} onInput=${event => setAddress(event.target.value)} />
    ${address.startsWith('s3:') && html`
      <${Field} label=${labels.keyId} name="AWS_ACCESS_KEY_ID" />
      <${Field} label=${labels.secretKey} name="AWS_SECRET_ACCESS_KEY" type="password" />`}
    <${Field} label=${labels.interval} name="interval_s" options=${listIntervals(schedule)}
      initial=${schedule.interval_s || 86400} />
    <details><summary>${labels.existing}</summary>
      <${Field} label=${labels.recoveryKey} name="recovery_key" type="password" />
    </details>
  <//>`
}

function BackupList({ service, schedule }) {
  const [backups, setBackups] = useState(undefined)
  const [chosen, setChosen] = useState('')
  // Listing starts restic and may cost money, so it is not polled.
  useEffect(() => {
    let stopped = false
    request('POST', 'backups/list', { service: service.name }).catch(error => error)
      .then(response => stopped || setBackups(response))
    return () => { stopped = true }
  }, [schedule.repository, schedule.last_backup_s, schedule.error])
  const restore = ({ name }) =>
    request('POST', 'backups/restore', { source: { service: service.name }, id: chosen, name })
  const describe = ({ service: name, findings }) => html`<span>
    ${labels.restored} <a href=${serviceHref(name)}>${name}</a>. ${
      findings.map(describeFinding).join(' ').replaceAll('`', '')}</span>`
  const renderItem = ({ id, at_s, ...backup }) => html`
    <${Item} key=${id} title=${formatDateTime(at_s, true)}
      detail=${`${id.slice(0, 8)}, ${labels.condition(backup)}`}>
      <button type="button" aria-expanded=${chosen === id}
        onClick=${() => setChosen(chosen === id ? '' : id)}>${labels.restore}</button>
    <//>
    ${chosen === id && html`<li>
      <${Form} submit=${labels.restoreSubmit} action=${restore} done=${describe} keep>
      <${Field} label=${labels.restoreName} name="name" required initial=${`${service.name}-restored`}
        hint=${labels.restoreHint} /><//></li>`}`
  return html`<${Card} title=${labels.backups}><${Loaded} value=${backups}>${all => all.length
    ? html`<ul class="list divided">${all.map(renderItem)}</ul>` : html`<p>${labels.empty}</p>`}<//><//>`
}
