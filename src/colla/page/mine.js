// My computer: what it gives, and how to stop it. Each change is one field; what else its owner decided stays.

import { ask, contribute, name } from './api.js'
import { Card, Failure, Sure, useAction } from './parts.js'
import { sizeText, texts } from './texts.js'
import { html, useEffect, useRef, useState } from './vendor/preact-htm.js'

const words = texts.mine
const ALL = ['user', 'repository', 'group', 'dispatcher', 'executor']
const KINDS = ['static', 'process', 'wasm', 'container']
const GIB = 2 ** 30, STEP = 2 ** 28

/** What is reasonable to begin with. */
const reasonable = has => ({
  agents: ALL,
  cpus: Math.max(0.5, has.cpus / 2),
  memory_bytes: Math.floor(has.memory_bytes / 4 / STEP) * STEP,
  disk_bytes: Math.min(10 * GIB, Math.floor(has.disk_free_bytes / 10)),
  environments: ['static', 'process'],
  paused: false,
  draining: false,
})

export function Mine({ status, environments, look }) {
  const { node } = status
  const gives = node.contribution
  // One change after the other, and nothing is disabled meanwhile: a keyboard would lose its place.
  const last = useRef(Promise.resolve())
  const [error, fail] = useState(null)
  const change = changes => last.current = last.current.then(() => contribute(changes))
    .then(() => { fail(null); look(); return true }, fail)
  const giving = gives.agents.includes('executor') && gives.cpus > 0
  const resting = gives.paused || gives.draining
  const here = status.services.filter(one => one.locations.some(place => place.node === node.node))
  const title = gives.paused ? words.paused : gives.draining ? words.draining : giving ? words.gives : words.nothing
  return html`
    <h1 aria-live="polite">${title(node.name)}</h1>
    <p class="sub">${words.you}</p>
    <${Failure} error=${error} />
    <div class="big">
      ${resting ? html`<button type="button" class="first" onClick=${() => change({ paused: false, draining: false })}>${words.resume}</button><span>${words.resumeHint}</span>`
        : giving ? html`<button type="button" class="first" onClick=${() => change({ paused: true })}>${words.pause}</button><span>${words.pauseHint}</span>`
        : html`<button type="button" class="first" onClick=${() => change(reasonable(node.resources))}>${words.begin}</button><span>${words.beginHint}</span>`}
    </div>
    <div class="row">
      <div>
        ${giving && html`<${Much} ...${{ gives, has: node.resources, change }} />`}
        ${giving && html`<${What} ...${{ gives, environments, change }} />`}
      </div>
      <div>
        <${Card} title=${words.now}>${here.length
          ? html`<ul class="chips">${here.map(one => html`<li key=${one.id}><a class="chip" href=${`#/service/${name(one.name)}`}>${one.name}</a></li>`)}</ul>`
          : html`<p class="soft">${words.nowNothing}</p>`}<//>
        <${Leave} group=${node.group_name} />
      </div>
    </div>`
}

function Much({ gives, has, change }) {
  const disk = has.disk_free_bytes + gives.disk_bytes
  return html`<${Card} title=${words.much}>
    <${Slider} label=${words.cpus} value=${gives.cpus} min="0.5" max=${has.cpus} step="0.5"
      text=${value => words.of(value, words.cores(has.cpus))} set=${cpus => change({ cpus })} />
    <${Slider} label=${words.memory} value=${gives.memory_bytes} min=${STEP} max=${Math.floor(has.memory_bytes / STEP) * STEP} step=${STEP}
      text=${value => words.of(sizeText(value), sizeText(has.memory_bytes))} set=${memory_bytes => change({ memory_bytes })} />
    <${Slider} label=${words.disk} value=${gives.disk_bytes} min="0" max=${Math.floor(disk / GIB) * GIB} step=${GIB}
      text=${value => words.of(sizeText(value), sizeText(disk))} set=${disk_bytes => change({ disk_bytes })} />
  <//>`
}

/** Shows what is meant while it is moved, and says it when it is let go. */
function Slider({ label, value, text, set, ...range }) {
  const [moved, move] = useState(null)
  const shown = moved ?? value
  useEffect(() => { if (moved === value) move(null) }, [moved, value])
  return html`<label class="slider"><span>${label}</span><span class="amount" aria-hidden="true">${text(shown)}</span>
    <input type="range" ...${range} value=${shown} aria-valuetext=${text(shown)}
      onInput=${event => move(Number(event.target.value))}
      onChange=${async event => { if (!await set(Number(event.target.value))) move(null) }} /></label>`
}

function What({ gives, environments, change }) {
  const known = environments instanceof Error ? [] : environments
  const broken = kind => known.some(one => one.kind === kind && one.contributed && !one.attached && one.error)
  const allow = (kind, on) => change(now => ({ environments: [...now.environments.filter(one => one !== kind), ...on ? [kind] : []] }))
  return html`<${Card} title=${words.what}>
    ${KINDS.map(kind => html`<label key=${kind} class="choice"><input type="checkbox" checked=${gives.environments.includes(kind)} onChange=${event => allow(kind, event.target.checked)} />
      ${words.kinds[kind]}${broken(kind) && html` <small>${words.problem}</small>`}</label>`)}
    <hr /><label class="choice"><input type="checkbox" checked=${gives.own_only} onChange=${event => change({ own_only: event.target.checked })} />${words.own}</label>
  <//>`
}

function Leave({ group }) {
  const [leave, busy, error, done] = useAction(async anyway => {
    try {
      return await ask('POST', 'leave', { archive_directory: true, force: anyway })
    } catch (failed) {
      // Whoever has left answers no more.
      if (failed.code === 'unreachable') return {}
      throw failed
    }
  })
  return html`<${Card} title=${words.leave}>
    ${done ? html`<p role="status">${words.gone}</p>` : html`
      <p class="soft">${busy ? words.leaving : words.leaveHint}</p>
      <${Failure} error=${error} />
      ${error?.code === 'last_administrator'
        ? html`<${Sure} key="anyway" label=${words.leaveAnyway} question=${words.leaveSure(group)} busy=${busy} run=${() => leave(true)} />`
        : html`<${Sure} key="leave" label=${words.leave} question=${words.leaveSure(group)} busy=${busy} run=${() => leave(false)} />`}`}
  <//>`
}
