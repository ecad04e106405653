// The Versions tab of a service: its current version, and the rollback to the one before.

import { request, servicePath } from './api.js'
import { ActionButton, Card, Properties } from './components.js'
import { html } from './vendor/preact-htm.js'

const labels = {
  title: 'Versions',
  current: 'Current',
  rollBack: 'Roll back',
  confirm: 'Run the previous version again?',
  done: ({ version }) => `Version ${version} was restored.`,
}

export default function Versions({ service, refresh }) {
  return html`<${Card} title=${labels.title}>
    <${Properties} rows=${[[labels.current, service.version]]} />
    ${service.can_modify && html`<${ActionButton} label=${labels.rollBack} question=${labels.confirm}
      action=${() => request('POST', `${servicePath(service.name)}/rollback`, {})} done=${labels.done}
      refresh=${refresh} />`}
  <//>`
}
