// The state and output of the release phase of a service's latest deploy.

import { request, servicePath } from './api.js'
import { ActionButton, Card, Loaded, Properties, usePoll } from './components.js'
import { html } from './vendor/preact-htm.js'

const labels = {
  title: 'Release',
  none: 'The latest change to this service had no release.',
  command: 'Command',
  healthCheckOnly: 'None. The new version only has to pass its health check.',
  version: 'Version',
  state: 'State',
  node: 'Node',
  waiting: 'Waiting for a node',
  states: { pending: 'Running', starting: 'Starting', passed: 'Passed', failed: 'Failed' },
  restored: version => `Version ${version} is in effect again.`,
  output: 'Output of the release',
  cancel: 'Cancel release',
  confirm: 'Stop the release, and keep the earlier version?',
}

function describeState(phase) {
  if (phase.state === 'pending' && !phase.node) return labels.waiting
  if (phase.state !== 'failed') return labels.states[phase.state]
  const restored = phase.restored_version ? labels.restored(phase.restored_version) : ''
  return `${labels.states.failed}. ${phase.reason} ${restored}`
}

function listProperties(phase, { specification }) {
  const command = specification.release_command.join(' ').replace(/^\/bin\/sh -c (exec )?/, '')
  return [
    [labels.version, phase.version],
    [labels.state, describeState(phase)],
    ...(phase.node ? [[labels.node, phase.node]] : []),
    // After a failure, the specification is that of the earlier version.
    ...(phase.restored_version ? []
      : [[labels.command, command ? html`<code>${command}</code>` : labels.healthCheckOnly]]),
  ]
}

export default function Release({ service }) {
  const path = `${servicePath(service.name)}/release`
  const [response, refresh] = usePoll(path)
  return html`<${Card} title=${labels.title}>
    <${Loaded} value=${response}>${phase => !phase.id ? html`<p class="muted">${labels.none}</p>` : html`
      <${Properties} rows=${listProperties(phase, service)} />
      ${phase.lines.length > 0 && html`<pre role="log" tabindex="0" aria-label=${labels.output}>${
        phase.lines.map(line => line.text).join('\n')}</pre>`}
      ${phase.state === 'pending' && service.can_modify && html`<${ActionButton} label=${labels.cancel}
        question=${labels.confirm} action=${() => request('POST', `${path}/cancel`)} refresh=${refresh} />`}
    `}<//>
  <//>`
}
