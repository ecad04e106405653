// The view of one service: its state in one sentence, and its tabs.

import { serviceUrl } from './api.js'
import { runningNodes, serviceHref } from './components.js'
import { SERVICE_TABS } from './panels.js'
import { Tabs } from './tabs.js'
import { texts } from './texts.js'
import { html } from './vendor/preact-htm.js'

const labels = texts.service

export function ServiceView({ name, tab, status, events, refresh }) {
  const service = status.services.find(candidate => candidate.name === name)
  if (!service) {
    return html`<h1>${labels.notFound(name)}</h1><p><a class="button" href="#/">${labels.toOverview}</a></p>`
  }
  const nodes = runningNodes(service)
  const [severity, headline] = !service.active ? ['', labels.stopped]
    : nodes.length === 1 && !service.specification.volume ? ['good', labels.runningOnly(nodes[0])]
    : nodes.length ? ['good', labels.running(nodes)]
    : service.secrets_missing.length ? ['warn', labels.waitingForSecrets]
    : ['bad', labels.down]
  const { environment, command } = service.specification
  const hasOnlyWorkers = environment === 'process' && !command.length
  const url = !hasOnlyWorkers && serviceUrl(service)
  return html`
    <div class="heading">
      <h1 aria-live="polite" aria-atomic="true">${service.name} <em class=${severity}>${headline}</em></h1>
      ${nodes.length > 0 && url && html`
        <a class="button primary" href=${url} target="_blank" rel="noopener">${labels.open}</a>`}
    </div>
    <${Tabs} tabs=${SERVICE_TABS} base=${serviceHref(name)} selected=${tab} label=${name}
      ...${{ service, status, events, refresh }} />`
}
