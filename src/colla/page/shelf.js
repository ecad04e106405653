// The shelf: ready apps of the catalogues that this computer was given; one of them, and how it is installed.

import { ask, name } from './api.js'
import { Failure, useAction } from './parts.js'
import { sizeText, texts } from './texts.js'
import { html, useEffect, useState } from './vendor/preact-htm.js'

const words = texts.shelf
const SHOWN_MAX = 24

export const like = text => text.toLowerCase().replace(/[^a-z0-9]+/g, '-').replace(/^-|-$/g, '').slice(0, 63)

function useApps() {
  const [load, , error, apps] = useAction(() => ask('GET', 'app-catalog/apps'))
  useEffect(() => { load() }, [])
  return [apps, error, load]
}

export function Shelf() {
  const [apps, failure, load] = useApps()
  const [sought, seek] = useState('')
  const [all, showAll] = useState(false)
  const [add, busy, error] = useAction(async source => { await ask('POST', 'app-catalog/sources', source); await load() })
  if (!apps) return html`<${Failure} error=${failure} />`
  const word = sought.trim().toLowerCase()
  const found = apps.filter(one => word ? [one.name, one.slogan, ...one.tags].join(' ').toLowerCase().includes(word) : !one.unsupported.length)
    .sort((one, other) => other.name.includes(word) - one.name.includes(word))
  return html`<section class="shelf">
    <h2>${words.title}</h2>
    ${apps.length > 0 && html`<input aria-label=${words.seek} placeholder=${words.seek} value=${sought} onInput=${event => seek(event.target.value)} />`}
    <ul>${found.slice(0, all ? undefined : SHOWN_MAX).map(one => html`<li key=${one.name}><a class="card" href=${`#/app/${name(one.name)}`}>
      <b>${one.name}</b><span>${one.slogan}</span><small>${one.unsupported.length ? words.refused : words.brief(sizeText(one.memory_bytes), one.volumes.length)}</small></a></li>`)}</ul>
    ${!found.length && html`<p class="soft">${apps.length ? words.none : words.empty}</p>`}
    ${!all && found.length > SHOWN_MAX && html`<p><button type="button" onClick=${() => showAll(true)}>${words.all(found.length)}</button></p>`}
    <details open=${!apps.length}><summary>${words.another}</summary>
      <${Failure} error=${error} />
      <form onSubmit=${event => { event.preventDefault(); add(new FormData(event.target).get('source').trim()) }}>
        <label>${words.source}<input name="source" inputmode="url" placeholder="https://…/service-templates.json" required /></label>
        <button disabled=${busy}>${busy ? words.reading : words.read}</button>
      </form></details>
  </section>`
}

export const Questions = ({ questions }) => questions.map(one => html`<label key=${one.name}>${one.name}
  ${one.description && html`<small>${one.description}</small>`}
  <input name=${`=${one.name}`} type=${one.secret ? 'password' : undefined} autocomplete="off" placeholder=${one.default} required=${one.required} /></label>`)

export const Allowance = () => html`<label>${words.gigabytes}<input name="memory" inputmode="decimal" pattern="[0-9]+([.][0-9]+)?" /></label>
  <label class="choice"><input type="checkbox" name="internet" />${words.internet}</label>`

/** What the two above were told. */
export function answers(form) {
  const said = new FormData(form)
  const values = [...said].filter(([key, value]) => key.startsWith('=') && value).map(([key, value]) => [key.slice(1), value])
  return { values: Object.fromEntries(values), internet: said.has('internet'), memory_bytes: Math.round(Number(said.get('memory')) * 2 ** 30) }
}

export function Installed({ done, status }) {
  const service = status.services.find(one => one.name === done.name)
  const runs = service?.locations.length > 0
  const [why, learn] = useState(null)
  const [inquire] = useAction(async () => learn(await ask('GET', `services/${name(done.name)}/why`)))
  useEffect(() => { if (!runs && service?.master) inquire() }, [status])
  const failed = !runs && why?.failures.findLast(one => one.version === service?.version)
  const generated = Object.entries(done.generated)
  return html`<h1 aria-live="polite">${done.name} <em class=${runs ? 'good' : ''}>${runs ? words.runs : failed ? words.fails : words.starts}</em></h1>
    <${Failure} error=${failed && { message: `${failed.exit_summary} ${failed.cause}`, hint: failed.hint }} />
    <p class="buttons">${runs && service.specification.base_url && html`<a class="button first" href=${service.url} target="_blank" rel="noopener">${texts.service.open}</a>`}
      <a class="button" href=${`#/service/${name(done.name)}`}>${texts.add.look}</a></p>
    ${generated.length > 0 && html`<details class="card bring"><summary>${words.generated}</summary>
      <p class="soft">${words.later(done.name)}</p>
      <dl>${generated.map(([key, value]) => html`<dt>${key}</dt><dd><code>${value}</code></dd>`)}</dl></details>`}
    <ul class="soft">${done.notes.map(note => html`<li>${note}</li>`)}</ul>`
}

export function ShelfApp({ about, status, doing, look }) {
  const [apps, failure] = useApps()
  const [title, call] = useState(about)
  const [install, busy, error, done] = useAction((form, replace) => ask('POST', `app-catalog/apps/${name(about)}`, { name: title, replace, ...answers(form) }), look)
  const app = apps?.find(one => one.name === about)
  if (done) return html`<${Installed} ...${{ done, status }} />`
  if (!app) return apps ? html`<h1>${words.none}</h1>` : html`<${Failure} error=${failure} />`
  const facts = [[words.needs, words.memory(sizeText(app.memory_bytes))], [words.fetches, app.images.join(', ')], [words.keeps, app.volumes.join(', ') || words.nothing]]
  return html`<h1>${app.name}</h1>
    <p class="sub">${app.slogan} ${app.documentation && html`<a href=${app.documentation} target="_blank" rel="noopener noreferrer">${words.page}</a>`}</p>
    <${Failure} error=${app.unsupported.length ? { message: words.refused, hint: app.unsupported.join('\n') } : error} />
    ${!app.unsupported.length && html`<form class="card bring" onSubmit=${event => { event.preventDefault(); install(event.target, false) }}>
      <dl class="facts">${facts.map(([key, value]) => html`<div key=${key}><dt>${key}</dt><dd>${value}</dd></div>`)}</dl>
      <label>${texts.add.name}<input name="title" value=${title} required maxlength="63" disabled=${busy} onInput=${event => call(event.target.value)} /></label>
      <${Questions} questions=${app.variables.filter(one => one.required)} />
      <details><summary>${words.choices}</summary><${Allowance} /><${Questions} questions=${app.variables.filter(one => !one.required)} /></details>
      ${busy ? html`<p role="status">${doing?.[like(title)] || texts.add.deploying}</p><progress></progress>`
        : html`<div class="buttons"><button class="first">${words.install}</button>
          ${error?.code === 'name_taken' && html`<button type="button" onClick=${event => install(event.target.form, true)}>${texts.add.replace(like(title))}</button>`}</div>`}
    </form>`}`
}
