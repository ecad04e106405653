// The rollback of a service to its previous version, and its recent changes. A stateless service has this on
// its Versions tab, above its timeline, and a stateful one as a card in `restore.js`.

import { request, servicePath } from './api.js'
import { ActionButton, Card, Field, Loaded, Properties, usePoll } from './components.js'
import { formatTime, toSentence } from './texts.js'
import { AppTimeline } from './timeline.js'
import { html, useState } from './vendor/preact-htm.js'
import { describeFinding } from './warnings.js'

const labels = {
  title: 'Undo the last update',
  none: 'There is no previous version yet. colla keeps one after each deploy.',
  changes: version => `A rollback runs version ${version} again, under a new number. It changes:`,
  same: version => `Version ${version} has the same files and settings as the current one.`,
  withVolume: 'Also restore the volume to its state before the update',
  withVolumeHint: 'The current data is kept as a snapshot.',
  afterFailure: version => `The last update failed. With this option, version ${version} runs instead, `
    + 'with the volume from before that update. The current data is kept as a snapshot.',
  rollBack: 'Roll back',
  confirm: (version, withVolume) => `Run version ${version} again${withVolume ? ', with its data' : ''}?`,
  done: ({ version, findings }) =>
    `Version ${version} was restored. ${findings.map(describeFinding).join(' ')}`,
  history: 'Recent changes',
}
const HISTORY_KINDS =
  ['created', 'updated', 'renamed', 'activated', 'deactivated', 'scaled', 'service_transferred']

export default function Versions(props) {
  return html`<${PreviousVersion} ...${props} /><${AppTimeline} ...${props} />`
}

export function PreviousVersion({ service, volume, events, refresh }) {
  const path = servicePath(service.name)
  const [preview, refreshPreview] = usePoll(`${path}/rollback`)
  const [wantsVolume, setWantsVolume] = useState(false)
  const withVolume = wantsVolume && !!volume?.rollback_snapshot
  const history = events.filter(event => event.service === service.name && HISTORY_KINDS.includes(event.kind))
  return html`<${Card} title=${labels.title}>
    <${Loaded} value=${preview}>${({ version, changes }) => !version ? html`<p>${labels.none}</p>` : html`
      <p>${(changes.length ? labels.changes : labels.same)(version)}</p>
      <${Properties} rows=${changes.map(({ setting, action, values }) => [setting, values || action])} />
      ${service.can_modify && volume?.rollback_snapshot && html`
        <${Field} type="checkbox" label=${labels.withVolume}
          hint=${volume.rollback_version === version ? labels.withVolumeHint
            : labels.afterFailure(volume.rollback_version)}
          checked=${wantsVolume} onChange=${event => setWantsVolume(event.target.checked)} />`}
      ${service.can_modify && html`<div class="buttons">
        <${ActionButton} label=${labels.rollBack}
          question=${labels.confirm(withVolume ? volume.rollback_version : version, withVolume)}
          action=${() => request('POST', `${path}/rollback`, { restore_volume: withVolume })}
          done=${labels.done} refresh=${() => { refresh(); refreshPreview() }} />
      </div>`}`}<//>
    ${history.length > 0 && html`<details class="spaced" open=${!service.specification.volume || undefined}>
      <summary>${labels.history}</summary>
      <dl class="activity">${history.reverse().map(({ id, at_s, text }) => html`
        <div key=${id}><dt>${formatTime(at_s)}</dt><dd>${toSentence(text)}</dd></div>`)}</dl>
    </details>`}
  <//>`
}
