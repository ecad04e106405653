// Passes for phones and visitors: give one by a code to scan, see who has one, take it back.

import { ask, contribute, name } from './api.js'
import { Card, Failure, useAction } from './parts.js'
import { texts } from './texts.js'
import { html } from './vendor/preact-htm.js'

const words = texts.passes
const ALL = '*'
const date = at_s => new Date(at_s * 1000).toLocaleDateString([], { dateStyle: 'long' })

export function Passes({ status, people, passes, look }) {
  const valid = Array.isArray(passes) ? passes.filter(one => one.status === 'valid') : []
  const ended = id => Array.isArray(passes) && passes.some(one => one.id === id && one.status !== 'valid')
  return html`<div class="row">
    <${Give} status=${status} ended=${ended} look=${look} />
    ${valid.length > 0 && html`<${Given} passes=${valid} me=${people.find(one => one.me)} look=${look} />`}
  </div>`
}

function Give({ status, ended, look }) {
  const shut = !status.node.contribution.gateway
  const [give, busy, error, made] = useAction(async form => {
    if (shut) await contribute({ gateway: `lan:${status.node.gateway.split(':').at(-1)}` })
    const services = form.get('service') === ALL ? [] : [form.get('service')]
    const answer = await ask('POST', 'tokens', { name: form.get('holder'), services, ttl_s: form.get('days') * 86_400 })
    return { ...answer, code: answer.link && await ask('POST', 'qr', { text: answer.link }) }
  }, look)
  const submit = event => { event.preventDefault(); give(new FormData(event.target)) }
  return html`<${Card} title=${words.title} id="pass">
    <form onSubmit=${submit}>
      <label>${words.whom}<input name="holder" required maxlength="64" placeholder=${words.example} /></label>
      <label>${words.opens}<select name="service"><option value=${ALL}>${words.all}</option>
        ${status.services.map(one => html`<option key=${one.id} value=${one.name}>${one.name}</option>`)}</select></label>
      <label>${words.lasts}<select name="days">${words.times.map(([days, text]) => html`<option key=${days} value=${days}>${text}</option>`)}</select></label>
      <p class="soft">${words.asYou} ${shut && words.door}</p>
      <button disabled=${busy}>${words.give}</button>
    </form>
    <${Failure} error=${error} />
    ${made && !ended(made.token.id) && html`<div class="invitation" role="status">
      ${made.code && html`<svg class="code" viewBox=${`0 0 ${made.code.size} ${made.code.size}`} role="img" aria-label=${words.code}><path d=${made.code.path} /></svg>`}
      <div><b>${made.link ? words.scan : words.notHere}</b>${made.link && html`<code tabindex="0">${made.link}</code>`}
        <p class="soft">${words.apps}</p><code tabindex="0">${made.password}</code>
        ${Object.entries(made.addresses).map(([service, url]) => html`<p class="soft" key=${service}>${service}: ${url}</p>`)}</div>
    </div>`}
  <//>`
}

function Given({ passes, me, look }) {
  const [revoke, busy, error] = useAction(id => ask('DELETE', `tokens/${name(id)}`), look)
  const may = one => me?.name === one.member || me?.role === 'administrator'
  return html`<${Card} title=${words.given} id="passes"><${Failure} error=${error} /><ul class="lines">${passes.map(one => html`
    <li key=${one.id}><span>${one.name} <small>${words.about(one, date(one.expires_at_s))}</small></span>
      ${may(one) && html`<button type="button" disabled=${busy} aria-label=${`${words.revoke}: ${one.name}`} onClick=${() => revoke(one.id)}>${words.revoke}</button>`}</li>`)}</ul><//>`
}
