// The host names that lead to a service.

import { encode, request, servicePath, serviceUrl, session } from './api.js'
import { ActionButton, Card, Field, Form, Item, Loaded, usePoll } from './components.js'
import { findPanel } from './finding-kinds.js'
import { html } from './vendor/preact-htm.js'
import { Findings } from './warnings.js'

const labels = {
  title: 'Addresses',
  local: 'On this computer',
  served: isPublic => isPublic ? 'HTTPS, open to everyone' : 'HTTPS, for holders of an access token',
  notServed: 'No gateway serves this domain yet',
  outside: 'Not in one of the group’s domains, so it needs a reverse proxy of your own',
  lost: 'Does not lead to this service',
  check: 'Check the domain',
  remove: 'Remove',
  confirmRemove: host => `Stop serving the service at ${host}?`,
  add: 'Add an address',
  name: 'Name',
  nameHint: 'Leave it empty to use the domain itself.',
  domain: 'Domain',
  submit: 'Add address',
  added: 'The address was added. It works once the gateways have a certificate for it.',
  noDomain: 'The group has no domain yet. With one, its services get HTTPS addresses that work from '
    + 'anywhere.',
  addDomain: 'Add a domain',
}

export default function ServiceDomains({ service, status, refresh: refreshStatus }) {
  const [response, refreshDomains] = usePoll('domains')
  const refresh = () => { refreshStatus(); refreshDomains() }
  const claimed = service.specification.domains || []
  const remove = async (host, isLed) => {
    if (claimed.includes(host)) {
      await request('DELETE', `${servicePath(service.name)}/domains/${encode(host)}`)
    }
    // A name can be both listed by the service and bound by the domain's owner.
    const isBound = isLed
      && (await request('GET', 'domains')).some(({ hosts }) => hosts[host] === service.name)
    if (isBound) await request('DELETE', `hosts/${encode(host)}`)
  }
  const add = ({ name, domain }) =>
    request('POST', 'hosts', { host: name ? `${name}.${domain}` : domain, service: service.name })
  const renderHost = (host, domains) => {
    const domain = domains.find(({ hosts }) => hosts[host] === service.name)
    const isInside = domains.some(({ name }) => `.${host}`.endsWith(`.${name}`))
    const isServed = domain?.gateways.some(gateway => gateway.status === 'serving')
    const isPublic = service.specification.public && service.specification.own_login !== 'setup'
    const detail = isServed ? labels.served(isPublic) : domain ? labels.notServed
      : isInside || service.lost_domains.includes(host) ? labels.lost : labels.outside
    return html`<${Item} key=${host} detail=${detail}
      title=${domain ? html`<a href=${`https://${host}/`} target="_blank" rel="noopener">${host}</a>` : host}>
      ${domain && !isServed && !session.readOnly && html`
        <a class="button" href="#/settings/domains">${labels.check}</a>`}
      ${service.can_modify && html`<${ActionButton} label=${labels.remove} name=${`${labels.remove} ${host}`}
        question=${labels.confirmRemove(host)} action=${() => remove(host, !!domain)} refresh=${refresh} />`}
    <//>`
  }
  const findings = status.findings.filter(one => findPanel(one) === 'domains' && one.service === service.name)
  return html`<${Findings} ...${{ findings, status, refresh }} />
    <${Loaded} value=${response}>${domains => {
      const led = domains.flatMap(({ hosts }) =>
        Object.keys(hosts).filter(host => hosts[host] === service.name))
      return html`<div class="row">
        <${Card} title=${labels.title}><ul class="list divided">
          ${[...new Set([...led, ...claimed])].map(host => renderHost(host, domains))}
          ${!session.member && service.url && html`<${Item} detail=${labels.local}
            title=${html`<a href=${serviceUrl(service)} target="_blank" rel="noopener">
              ${new URL(serviceUrl(service)).host}</a>`} />`}
        </ul><//>
        ${!session.readOnly && html`<${Card} title=${labels.add}>${domains.length ? html`
          <${Form} submit=${labels.submit} action=${add} done=${labels.added} refresh=${refresh}>
            <${Field} label=${labels.name} name="name" initial=${service.name} hint=${labels.nameHint} />
            <${Field} label=${labels.domain} name="domain"
              options=${domains.map(({ name }) => [name, name])} />
          <//>` : html`
          <p>${labels.noDomain}</p><a class="button" href="#/settings/domains">${labels.addDomain}</a>`}<//>`}
      </div>`
    }}<//>`
}
