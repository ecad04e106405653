// One service: whether it answers, why it runs where it runs, and a button for each thing that helps.

import { ask, contribute, name } from './api.js'
import { Data } from './data.js'
import { Card, Failure, isHere, moment, Sure, useAction } from './parts.js'
import { sizeText, texts } from './texts.js'
import { html, useEffect, useRef, useState } from './vendor/preact-htm.js'

const words = texts.service
const REPLICAS_MAX = 64

export function Service({ about, status, why, logs, look }) {
  const service = status.services.find(one => one.name === about)
  if (!service) return html`<h1>${words.noSuch(about)}</h1><p><a class="button" href="#/">${texts.service.toHome}</a></p>`
  const places = [...new Set(service.locations.map(one => one.node_name))]
  const { volume: keeps } = service.specification
  const [mood, text] = !service.active ? ['', words.stopped]
    : places.length > (keeps ? 0 : 1) ? ['good', words.answers(places)]
    : places.length ? ['good', words.answersOne(places[0])]
    : service.secrets_missing.length ? ['warn', words.waits]
    : ['bad', words.missing]
  return html`
    <h1 aria-live="polite" aria-atomic="true">${service.name} <em class=${mood}>${text}</em></h1>
    <p class="buttons">${places.length > 0 && html`<a class="button first" href=${service.url} target="_blank" rel="noopener">${words.open}</a>`}</p>
    <${Cures} ...${{ service, places, status, look }} />
    <div class="row">
      <div>
        ${keeps && html`<${Data} ...${{ service, status, look }} />`}
        ${service.active && !(keeps && places.length) && html`<${Where} ...${{ service, places, why, look }} />`}
        <${Wrote} logs=${logs} />
      </div>
      <${About} ...${{ service, look }} />
    </div>`
}

function Where({ service, places, why, look }) {
  const [scale, busy, error] = useAction(replicas => ask('POST', `services/${name(service.name)}/scale`, { replicas }), look)
  const wanted = service.desired_replicas
  const lines = !why || why instanceof Error ? [] : why.nodes
  const failed = why?.failures?.findLast(one => one.version === service.version && !why.serving_versions.includes(one.version))
  return html`<${Card} title=${words.where}>
    <${Failure} error=${error} />
    <ul class="places">${lines.map(line => html`
      <li key=${line.node} class=${line.status}><b>${line.node}</b><span>${words.verdicts[line.status] || ''}${reason(line)}</span></li>`)}</ul>
    <${Failure} error=${failed && { message: `${failed.node}: ${failed.exit_summary} ${failed.cause}`, hint: failed.hint }} />
    ${!service.specification.volume && html`<p class="stepper">
      ${service.can_modify && html`<button type="button" aria-label=${words.fewer} aria-disabled=${busy} disabled=${wanted <= 1} onClick=${() => scale(wanted - 1)}>−</button>`}
      <span>${words.wanted(wanted)}</span>
      ${service.can_modify && html`<button type="button" aria-label=${words.more} aria-disabled=${busy} disabled=${wanted >= REPLICAS_MAX} onClick=${() => scale(wanted + 1)}>+</button>`}
    </p>`}
  <//>`
}

function reason(line) {
  if (!['refused', 'ineligible'].includes(line.status)) return ''
  const known = words.reasons.find(([pattern]) => pattern.test(line.reason))
  return `: ${known ? known[1] : line.reason}`
}

/** What is missing, each with what helps. */
function Cures({ service, places, status, look }) {
  const mine = status.node.contribution
  const path = `services/${name(service.name)}`
  const [act, busy, error] = useAction(work => work(), look)
  const lacking = service.active && !service.secrets_missing.length && places.length < service.desired_replicas
  const alone = status.nodes.filter(isHere).length <= service.desired_replicas
  const resting = mine.paused || mine.draining
  if (!lacking && !service.secrets_missing.length && !service.orphaned) return html`<${Failure} error=${error} />`
  return html`<section class="notice" aria-label=${words.cures}>
    <${Failure} error=${error} />
    ${service.orphaned && html`<b>${words.forsaken(service.owner)}</b>
      <button type="button" disabled=${busy} onClick=${() => act(() => ask('POST', `${path}/owner`, {}))}>${words.adopt}</button>`}
    ${service.secrets_missing.length > 0 && html`<${Secrets} ...${{ service, look }} />`}
    ${lacking && html`<b>${words.lacks(places.length, service.desired_replicas)}</b><div class="buttons">
      ${resting && html`<button type="button" disabled=${busy} onClick=${() => act(() => contribute({ paused: false, draining: false }))}>${words.resume}</button>`}
      ${!resting && !places.includes(status.node.name) && html`<a class="button" href="#/mine">${words.giveMore}</a>`}
      ${alone && html`<a class="button" href="#/people">${words.invite}</a>`}
      ${service.can_modify && places.length > 0 && html`<button type="button" disabled=${busy} onClick=${() => act(() => ask('POST', `${path}/scale`, { replicas: places.length }))}>${words.content(places.length)}</button>`}
    </div>`}
  </section>`
}

function Secrets({ service, look }) {
  const [set, busy, error] = useAction(values => ask('POST', `services/${name(service.name)}/secrets`, { secrets: values }), look)
  const save = event => {
    event.preventDefault()
    const values = Object.fromEntries([...new FormData(event.target)].filter(([, value]) => value))
    if (Object.keys(values).length) set(values)
  }
  return html`<form onSubmit=${save}>
    <b>${words.secret}</b>
    <${Failure} error=${error} />
    ${service.secrets_missing.map(key => html`<label key=${key}>${key}<input name=${key} type="password" autocomplete="off" required /></label>`)}
    <p class="soft">${words.secretHint}</p>
    <button disabled=${busy}>${words.save}</button>
  </form>`
}

function Wrote({ logs }) {
  const end = useRef(null)
  const lines = !logs || logs instanceof Error ? [] : logs
  const last = lines.at(-1)
  useEffect(() => { if (end.current) end.current.scrollTop = end.current.scrollHeight }, [last && `${last.replica}${last.number}`])
  return html`<${Card} title=${words.wrote}>
    ${logs instanceof Error && html`<${Failure} error=${logs} />`}
    ${lines.length === 0 ? html`<p class="soft">${words.silent}</p>`
      : html`<pre role="region" ref=${end} tabindex="0" aria-label=${words.wrote}>${lines.map(line => html`<span class=${line.stream}><i>${moment(line.at_s, true)} ${line.node}</i> ${line.text}${'\n'}</span>`)}</pre>`}
  <//>`
}

function About({ service, look }) {
  const path = `services/${name(service.name)}`
  const [act, busy, error] = useAction(work => work(), look)
  const { facts } = words
  const rows = [
    [facts.owner, service.owner],
    [facts.kind, words.kinds[service.specification.environment] || service.specification.environment],
    [facts.size, sizeText(service.object_bytes)],
    [facts.version, words.changed(service.version)],
    [facts.public, service.specification.public ? words.public : words.private],
  ]
  return html`<${Card} title=${words.about}>
    <dl class="facts">${rows.map(([key, value]) => html`<div key=${key}><dt>${key}</dt><dd>${value}</dd></div>`)}</dl>
    <${Failure} error=${error} />
    ${!service.can_modify ? html`<p class="soft">${words.owner(service.owner)}</p>` : html`<div class="buttons">
      ${service.active
        ? html`<${Sure} key="stop" label=${words.stop} question=${words.stopSure} busy=${busy} run=${() => act(() => ask('POST', `${path}/deactivate`))} />`
        : html`<button key="start" type="button" class="first" disabled=${busy} onClick=${() => act(() => ask('POST', `${path}/activate`))}>${words.start}</button>`}
      <${Sure} label=${words.remove} question=${(service.specification.volume ? texts.data : words).removeSure(service.name)} busy=${busy} run=${() => act(() => ask('DELETE', path))} />
    </div>`}
  <//>`
}
