// The environment variables and the secrets of a service.

import { encode, request, requestVerbatim, servicePath } from './api.js'
import { ActionButton, Card, Copyable, Field, Form, Item, Loaded, usePoll, Warning } from './components.js'
import { formatTime } from './texts.js'
import { html, useRef, useState } from './vendor/preact-htm.js'
import { describeFinding } from './warnings.js'

const labels = {
  variables: 'Environment variables',
  variablesHint: 'Nodes that may run the service can read these. A change restarts it, and deploys keep it.',
  podHint: 'A value that is set here is stored as a secret. A change restarts the service, and later deploys '
    + 'keep it.',
  storedAs: secret => `Stored as the secret ${secret}`,
  noVariables: 'No variables are set.',
  name: 'Variable name',
  value: 'Value',
  container: 'Container',
  anyContainer: 'Those that have it, or else the main one',
  set: 'Set variable',
  saved: 'Saved. The service restarts with the new value.',
  unchanged: 'The variable already had that value.',
  makeSecret: name => `Make ${name} a secret`,
  moved: name => `${name} is now a secret.`,
  edit: 'Edit',
  remove: 'Remove',
  confirmRemove: name => `Remove ${name} and restart the service?`,
  secrets: 'Secrets',
  secretsHint: 'Secrets are encrypted, and only nodes that run the service receive them. A change restarts '
    + 'it.',
  noSecrets: 'No secrets are set.',
  secretName: 'Secret name',
  secretValue: 'Secret value',
  multiline: 'The value has several lines',
  setSecret: 'Set secret',
  setBy: ({ set_by, set_at_s }) => `Set by ${set_by || 'a former member'}, ${formatTime(set_at_s)}`,
  missing: 'Required, but not set',
  fill: 'Set',
  replace: 'Replace',
  show: 'Show',
  hide: 'Hide',
  unreadable: name => `This node has no key for ${name}.`,
}
const NAME_PATTERN = '[A-Za-z_][A-Za-z0-9_.\\-]*'

/** Return the name of the secret that holds a pod's value (see `model/service_variables.py`), if any. */
const findOwnSecret = value => /^\{\{secret:(ENV_SET_\w+)\}\}$/.exec(value)?.[1]

/** Put values into the form inside `card`, and move the focus to its value. */
function prefill(card, values) {
  const { elements } = card.querySelector('form')
  for (const [name, value] of Object.entries(values)) if (elements[name]) elements[name].value = value
  elements.value.focus()
}

export default function VariablesPanel({ service, status }) {
  const [variables, refreshVariables] = usePoll(`${servicePath(service.name)}/env`)
  const [secrets, refreshSecrets] = usePoll(`${servicePath(service.name)}/secrets`)
  const refresh = () => { refreshVariables(); refreshSecrets() }
  return html`<div class="row even">
    <${Variables} ...${{ service, variables, refresh }} />
    <${Secrets} ...${{ service, secrets, refresh }} isOwner=${service.owner === status.node.member_name} />
  </div>`
}

function Variables({ service, variables, refresh }) {
  const card = useRef(null)
  const change = body => request('POST', `${servicePath(service.name)}/env`, body)
  const set = async ({ name, value, container }) =>
    ({ ...await change({ set: { [name]: value }, container }), key: name, value })
  const makeSecret = async ({ key, value }) => {
    await request('POST', `${servicePath(service.name)}/secrets`, { secrets: { [key]: value } })
    await change({ unset: [key] })
  }
  const describe = result => !result.changes.length ? labels.unchanged
    : !result.findings.length ? labels.saved : html`
    <${Warning} text=${describeFinding(result.findings[0])}>
      <${ActionButton} label=${labels.makeSecret(result.key)} action=${() => makeSecret(result)}
        done=${labels.moved(result.key)} refresh=${refresh} /><//>`
  const containers = (service.specification.containers || []).map(({ name }) => [name, name])
  // A pod's new value is stored literally, so a saved placeholder would no longer stand for its secret.
  const edit = (name, value, container) =>
    prefill(card.current, { name, value: container && value.includes('{{secret:') ? '' : value, container })
  const renderItem = ({ name, value, container }) => html`
    <${Item} key=${`${container} ${name}`}
      detail=${findOwnSecret(value) ? labels.storedAs(findOwnSecret(value)) : html`<samp>${value}</samp>`}
      title=${html`${name}${container && html` <span class="tag">${container}</span>`}`}>
      ${service.can_modify && html`
        <button type="button" aria-label=${`${labels.edit} ${name}`}
          onClick=${() => edit(name, value, container)}>${labels.edit}</button>
        <${ActionButton} label=${labels.remove} name=${`${labels.remove} ${name}`} refresh=${refresh}
          question=${labels.confirmRemove(name)} action=${() => change({ unset: [name], container })} />`}
    <//>`
  return html`<div ref=${card}><${Card} title=${labels.variables}>
    <p class="muted">${containers.length ? labels.podHint : labels.variablesHint}</p>
    <${Loaded} value=${variables}>${all => {
      const present = all.filter(one => one.source !== 'removed')
      return present.length ? html`<ul class="list divided">${present.map(renderItem)}</ul>`
        : html`<p>${labels.noVariables}</p>`
    }}<//>
    ${service.can_modify && html`<${Form} submit=${labels.set} action=${set} done=${describe}
      refresh=${refresh}>
      <${Field} label=${labels.name} name="name" required pattern=${NAME_PATTERN} />
      <${Field} label=${labels.value} name="value" rows="2" spellcheck=${false} />
      ${containers.length > 1 && html`<${Field} label=${labels.container} name="container"
        options=${[['', labels.anyContainer], ...containers]} />`}
    <//>`}
  <//></div>`
}

function Secrets({ service, secrets, isOwner, refresh }) {
  const card = useRef(null)
  const [revealed, setRevealed] = useState(null)
  const [isMultiline, setMultiline] = useState(false)
  const path = servicePath(service.name)
  const set = async ({ name, value }) => {
    await request('POST', `${path}/secrets`, { secrets: { [name]: value } })
    setRevealed(null)
    setMultiline(false)
  }
  const reveal = async name => {
    const value = (await requestVerbatim('POST', `${path}/secret-values`)).secrets[name]
    if (value === undefined) throw new Error(labels.unreadable(name))
    setRevealed({ name, value })
  }
  const renderItem = secret => {
    const { name } = secret, isShown = revealed?.name === name
    const edit = secret.is_set ? labels.replace : labels.fill
    const toggle = isShown ? labels.hide : labels.show
    return html`<${Item} key=${name} title=${name}
      detail=${isShown ? html`<${Copyable} text=${revealed.value} />`
      : secret.is_set ? labels.setBy(secret) : html`<b class="warn">${labels.missing}</b>`}>
      ${isOwner && secret.is_set && html`<${ActionButton} label=${toggle} name=${`${toggle} ${name}`}
        action=${() => isShown ? setRevealed(null) : reveal(name)} />`}
      ${service.can_modify && html`<button type="button" aria-label=${`${edit} ${name}`}
        onClick=${() => prefill(card.current, { name, value: '' })}>${edit}</button>`}
      ${service.can_modify && secret.is_set && html`
        <${ActionButton} label=${labels.remove} name=${`${labels.remove} ${name}`} refresh=${refresh}
          question=${labels.confirmRemove(name)}
          action=${() => request('DELETE', `${path}/secrets/${encode(name)}`)} />`}
    <//>`
  }
  return html`<div ref=${card}><${Card} title=${labels.secrets}>
    <p class="muted">${labels.secretsHint}</p>
    <${Loaded} value=${secrets}>${all => all.length
      ? html`<ul class="list divided">${all.map(renderItem)}</ul>`
      : html`<p>${labels.noSecrets}</p>`}<//>
    ${service.can_modify && html`
      <${Form} submit=${labels.setSecret} action=${set} done=${labels.saved} refresh=${refresh}>
        <${Field} label=${labels.secretName} name="name" required pattern=${NAME_PATTERN} />
        <${Field} label=${labels.secretValue} name="value" required spellcheck=${false}
          ...${isMultiline ? { rows: 4 } : { type: 'password' }} />
        <${Field} label=${labels.multiline} type="checkbox" checked=${isMultiline}
          onChange=${event => setMultiline(event.target.checked)} />
      <//>`}
  <//></div>`
}
