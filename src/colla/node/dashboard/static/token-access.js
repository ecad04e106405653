// What an access token may do: the fields that set it, and the adoption of a former member's tokens.

import { encode, request } from './api.js'
import { Card, ErrorNotice, Field, handleSubmit, useAction } from './components.js'
import { count, texts } from './texts.js'
import { html } from './vendor/preact-htm.js'
import { Findings } from './warnings.js'

const labels = {
  legend: 'What it may do',
  others: 'All but restricted apps, also later ones',
  restricted: name => `${name} (restricted)`,
  levels: [['none', 'No access'], ['read', 'Read only'], ['write', 'Read and write']],
  likeOthers: 'Like all apps',
  everything: ({ dashboard }) => dashboard ? 'All apps' : 'All but restricted apps',
  readOnly: ' (read-only)',
  writable: ' (read and write)',
  except: name => `but not ${name}`,
  nothing: 'No apps',
  chooseOne: 'Give it access to at least one app.',
  change: 'Change access',
  save: 'Save',
  changed: 'Saved. The device needs no new code.',
  adoptTitle: giver => `Phones from ${giver}`,
  adoptHint: giver => `These stopped working when ${giver} stopped being a member. Those that you adopt `
    + `go on under your name, with no new code and no more access than they had. ${giver} chose these `
    + 'names, and may know the passwords.',
  adopt: 'Adopt the selected ones',
  selectOne: 'Select at least one device.',
  adopted: tokens => `You have adopted ${count(tokens.length, 'device')}.`,
}
const APP_PREFIX = 'app:'

/** Return what a token opens, as `AccessTokenInfo.describe_scope` does. */
export function describeAccess(token) {
  const suffixes = { read: labels.readOnly, write: token.others === 'read' ? labels.writable : '' }
  const apps = Object.entries(token.access)
    .map(([name, level]) => level === 'none' ? labels.except(name) : name + suffixes[level])
  const others = token.others !== 'none' && labels.everything(token) + suffixes[token.others]
  return [others, ...apps].filter(Boolean).join(', ') || labels.nothing
}

const getSetting = (token, name) => token && Object.hasOwn(token.access, name) ? token.access[name] : ''

/** A choice for all ordinary apps, and one for each app. They start from `token`, if there is one. */
export function AccessFields({ status, token }) {
  const drawApp = ({ id, name, audience }) => {
    const isApart = !audience.includes('members') && !token?.dashboard
    const [none, ...grants] = labels.levels
    return html`<${Field} key=${id} label=${isApart ? labels.restricted(name) : name}
      name=${APP_PREFIX + name} initial=${getSetting(token, name)}
      options=${isApart ? [['', none[1]], ...grants] : [['', labels.likeOthers], ...labels.levels]} />`
  }
  return html`<fieldset class="choices access"><legend>${labels.legend}</legend>
    <${Field} label=${labels.others} name="others" options=${labels.levels}
      initial=${token?.others ?? 'none'} />
    ${status.services.filter(service => service.can_use || getSetting(token, service.name)).map(drawApp)}
  </fieldset>`
}

const listApps = fields => [...fields].filter(([key]) => key.startsWith(APP_PREFIX))
  .map(([key, level]) => [key.slice(APP_PREFIX.length), level])

/** Return the part of a request for a new token that `AccessFields` sets. Throws if it opens nothing. */
export function readNewAccess(fields) {
  const others = fields.get('others')
  const apps = listApps(fields).filter(([, level]) => level)
  // The node would take a request that grants no app for one that grants all.
  if (others === 'none' && apps.every(([, level]) => level === 'none')) throw new Error(labels.chooseOne)
  return { all_services: others !== 'none', read_only: others === 'read', access: Object.fromEntries(apps) }
}

export function ChangeAccess({ token, status, refresh }) {
  const [save, busy, error, result] = useAction(form => {
    const fields = new FormData(form)
    const changed = listApps(fields).filter(([name, level]) => level !== getSetting(token, name))
    return request('POST', `tokens/${encode(token.id)}/access`, {
      others: fields.get('others') === token.others ? null : fields.get('others'),
      access: Object.fromEntries(changed.map(([name, level]) => [name, level || null])),
    })
  }, refresh)
  // The key discards what was chosen on the basis of an access that has changed since.
  return html`<details class="change-access">
    <summary aria-label=${`${labels.change}: ${token.name}`}>${labels.change}</summary>
    <form onSubmit=${handleSubmit(save)}>
      <${AccessFields} key=${describeAccess(token)} ...${{ status, token }} />
      <button aria-disabled=${busy}>${busy ? texts.working : labels.save}</button>
      <${ErrorNotice} error=${error} />
      ${result && html`<div class="notice good" role="status">${labels.changed}</div>
        <${Findings} findings=${result.findings} ...${{ status, refresh }} />`}
    </form>
  </details>`
}

/** For each former member, the tokens that this node's member may adopt. None is selected at first. */
export function Adoptions({ status, tokens, refresh }) {
  // The outcome outlives the list that it is about.
  const [adopt, busy, error, result] = useAction(form => {
    const ids = new FormData(form).getAll('token')
    if (!ids.length) throw new Error(labels.selectOne)
    return request('POST', 'token-adoptions', { ids })
  }, refresh)
  const adoptable = tokens.filter(token => token.is_adoptable)
  const drawToken = token => html`<${Field} key=${token.id} type="checkbox" name="token" value=${token.id}
    label=${token.name} hint=${`${describeAccess(token)}. ${texts.tokens.lastUse(token.used_at_s)}`} />`
  return html`<div class="findings">
    ${[...new Set(adoptable.map(token => token.member))].map(giver => html`
      <${Card} key=${giver} title=${labels.adoptTitle(giver)}><form onSubmit=${handleSubmit(adopt)}>
        <p>${labels.adoptHint(giver)}</p>
        <div class="choices">${adoptable.filter(token => token.member === giver).map(drawToken)}</div>
        <button class="primary" aria-disabled=${busy}>${labels.adopt}</button>
      </form><//>`)}
    <${ErrorNotice} error=${error} />
    ${result && html`<div class="notice good" role="status">${labels.adopted(result.tokens)}</div>
      <${Findings} findings=${result.findings} ...${{ status, refresh }} />`}
  </div>`
}
