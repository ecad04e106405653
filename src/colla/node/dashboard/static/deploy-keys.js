// The keys with which CI jobs deploy a service.

import { encode, request, servicePath } from './api.js'
import { ActionButton, Card, Copyable, Field, Form, Item, Loaded, usePoll } from './components.js'
import { formatTime } from './texts.js'
import { html } from './vendor/preact-htm.js'

const labels = {
  title: 'Deploy keys',
  intro: 'A deploy key lets a CI job deploy this service without being a member. The program that it deploys '
    + 'can read the secrets and the volume, but the key cannot change domains, access or limits.',
  none: 'This service has no deploy keys.',
  detail: key => [
    `Created ${formatTime(key.created_at_s)}`,
    key.deployed_at_s && `deployed the current version ${formatTime(key.deployed_at_s)}`,
    key.revoked && 'revoked',
  ].filter(Boolean).join(' · '),
  revoke: 'Revoke',
  confirm: 'Stop this key from deploying?',
  newTitle: 'New key',
  name: 'Name of the new key',
  nameHint: 'Lower-case letters, digits and hyphens, such as github.',
  create: 'Create key',
  save: 'Save this as the secret COLLA_DEPLOY_KEY of your CI system. It cannot be shown again.',
  usage: gateway => gateway ? `The job then runs “colla deploy .”, which deploys through ${gateway}.`
    : 'The group has no domain, so the job must name a gateway: “colla deploy . --gateway URL”.',
}

const NewKey = ({ secret, gateway }) => html`<b>${labels.save}</b>
  <${Copyable} text=${secret} />
  <span>${labels.usage(gateway)}</span>`

export default function DeployKeys({ service }) {
  const path = `${servicePath(service.name)}/deploy-keys`
  const [keys, refresh] = usePoll(path)
  return html`<${Card} title=${labels.title}>
    <p class="muted">${labels.intro}</p>
    <${Loaded} value=${keys}>${list => list.length === 0 ? html`<p>${labels.none}</p>`
      : html`<ul class="list divided">${list.map(key => html`
        <${Item} key=${key.id} title=${key.name} detail=${labels.detail(key)}>
          ${service.can_modify && !key.revoked && html`<${ActionButton} label=${labels.revoke}
            name=${`${labels.revoke} ${key.name}`} question=${labels.confirm} refresh=${refresh}
            action=${() => request('DELETE', `${path}/${encode(key.id)}`)} />`}
        <//>`)}</ul>`}<//>
  <//>
  ${service.can_modify && html`<${Card} title=${labels.newTitle}>
    <${Form} submit=${labels.create} refresh=${refresh}
        action=${fields => request('POST', path, fields)}
        done=${created => html`<${NewKey} ...${created} />`}>
      <${Field} label=${labels.name} hint=${labels.nameHint} name="name" required />
    <//>
  <//>`}`
}
