// What a service keeps: where its data are, how far copies are behind, its history and branches, and the way back.

import { ask, name } from './api.js'
import { Card, Failure, Sure, useAction } from './parts.js'
import { sizeText, texts } from './texts.js'
import { html, useEffect, useRef, useState } from './vendor/preact-htm.js'

const words = texts.data
const SEATS_MAX = 7
const CUTS_SHOWN = 5

const when = (at_s, second) => new Date(at_s * 1000).toLocaleString([], { weekday: 'short', day: 'numeric', month: 'short', hour: '2-digit', minute: '2-digit', second, hourCycle: 'h23' })

/** How the data of these services stand, or why nobody says, by name. Asked beside each look at the group, which must not wait for a dead seat. */
export function useData(services, status) {
  const [told, tell] = useState({})
  const waiting = useRef(new Set())
  useEffect(() => {
    for (const service of services.filter(one => one.specification.volume && !waiting.current.has(one.name))) {
      waiting.current.add(service.name)
      ask('GET', `services/${name(service.name)}/volume`).catch(error => error).then(found => {
        waiting.current.delete(service.name)
        tell(before => ({ ...before, [service.name]: found }))
      })
    }
  }, [status])
  return told
}

export function Data({ service, status, look }) {
  const data = useData([service], status)[service.name]
  if (!data?.replicas) return html`<${Card} title=${words.where}>${data instanceof Error ? html`<${Failure} error=${data} />` : texts.loading}<//>`
  return html`<${Seats} ...${{ service, data, look }} /><${Past} ...${{ service, data, look }} />`
}

function standing(data, seat) {
  const { seats } = words
  if (!seat.online || seat.error) return ['', seat.online ? seat.error : seats.away]
  if (seat.node === data.primary) return ['running', seats.holder]
  if (seat.role === 'witness') return ['', seats.witness]
  if (!seat.has_data) return ['', seats.empty]
  if (seat.role === 'former' || !data.primary) return ['', seats.asOf(when(seat.written_at_s))]
  return seat.lag_writes ? ['', seats.behind(seat.lag_writes, seat.lag_s)] : ['running', seats.all]
}

function Seats({ service, data, look }) {
  const path = `services/${name(service.name)}`
  const [act, busy, error] = useAction((what, body) => ask('POST', `${path}/${what}`, body), look)
  const wanted = service.specification.volume.replicas
  const newest = data.replicas.find(seat => seat.newest)
  const away = data.replicas.filter(seat => !seat.online && seat.role === 'voter').map(seat => seat.node)
  return html`<${Card} title=${words.where}>
    <${Failure} error=${error} />
    ${data.error && html`<div class="notice bad"><b>${words.sentence(data.error)}</b>
      ${service.can_modify && newest && away.length > 0 && html`<div class="buttons"><${Sure} label=${words.takeOver(newest.node)} busy=${busy}
        question=${words.takeOverSure(newest.node, when(newest.written_at_s), away)} run=${() => act('volume/failover', { node: newest.node })} /></div>`}
    </div>`}
    ${data.advice.map(text => html`<div key=${text} class="notice">${words.sentence(text)}</div>`)}
    <ul class="places">${data.replicas.map(seat => {
      const [mood, text] = standing(data, seat)
      return html`<li key=${seat.node} class=${mood}><b>${seat.node}</b><span>${text}</span></li>`
    })}</ul>
    <p class="soft">${words.size(sizeText(data.size_bytes))} ${words.writes[data.consistency]}</p>
    <p class="stepper">
      ${service.can_modify && html`<button type="button" aria-label=${texts.service.fewer} aria-disabled=${busy} disabled=${wanted <= 1} onClick=${() => act('scale', { replicas: wanted - 1 })}>−</button>`}
      <span>${words.wanted(wanted)}</span>
      ${service.can_modify && html`<button type="button" aria-label=${texts.service.more} aria-disabled=${busy} disabled=${wanted >= SEATS_MAX} onClick=${() => act('scale', { replicas: wanted + 1 })}>+</button>`}
    </p>
  <//>`
}

function Past({ service, data, look }) {
  const path = `services/${name(service.name)}`
  const [all, showAll] = useState(false)
  const [act, busy, error, done] = useAction(work => work(), look)
  const restore = (state, text) => act(async () => ({ text, ...await ask('POST', `${path}/volume/restore`, { snapshot: state }) }))
  const open = state => act(async () => ({ text: words.opened, beside: (await ask('POST', `${path}/volume/clone`, { snapshot: state })).name }))
  // Those that go by themselves have nothing of which anybody was told that it is saved.
  const branches = data.branches.filter(branch => branch.acknowledged_writes || !branch.expires_at_s)
  const line = (one, about, more) => html`<li key=${one.name}>
    <div><b>${when(one.at_s, '2-digit')}</b><small>${about} · ${sizeText(one.size_bytes)}</small></div>
    ${service.can_modify && html`<div class="buttons">
      <button type="button" aria-disabled=${busy} onClick=${() => open(one.name)}>${words.open}</button>
      <${Sure} label=${words.back} question=${words.backSure(when(one.at_s))} busy=${busy} run=${() => restore(one.name, words.wentBack(when(one.at_s)))} />
      ${more}
    </div>`}
  </li>`
  return html`<${Card} title=${words.history}>
    <${Failure} error=${error} />
    <div role="status">
      ${busy && html`<div class="notice">${words.busy}</div>`}
      ${done?.text && html`<div class="notice good"><b>${done.text}</b>${done.warning}<div class="buttons">
        ${done.undo_snapshot && html`<button type="button" onClick=${() => restore(done.undo_snapshot, words.undone)}>${words.undo}</button>`}
        ${done.beside && html`<a class="button" href=${`#/service/${name(done.beside)}`}>${done.beside}</a>`}
      </div></div>`}
    </div>
    <ul class="lines past" aria-label=${words.history}>${data.snapshots.slice(0, all ? undefined : CUTS_SHOWN).map(cut => line(cut, words.occasions[cut.trigger]))}</ul>
    ${!all && data.snapshots.length > CUTS_SHOWN && html`<p><button type="button" onClick=${() => showAll(true)}>${words.older}</button></p>`}
    <p class="soft">${words.kept}</p>
    ${branches.length > 0 && html`<h2>${words.branches}</h2>
      <ul class="lines past" aria-label=${words.branches}>${branches.map(branch => line(branch, words.branch(branch, branch.expires_at_s && when(branch.expires_at_s)),
        html`<${Sure} label=${words.drop} question=${words.dropSure} busy=${busy} run=${() => act(() => ask('DELETE', `${path}/snapshots/${name(branch.name)}`))} />`))}</ul>`}
  <//>`
}

/** The removed services whose data are still there. */
export function Bin({ binned, look }) {
  const [act, busy, error] = useAction((method, path) => ask(method, `services/${path}`), look)
  if (!binned?.length) return null
  return html`<${Card} title=${words.bin}>
    <${Failure} error=${error} />
    <ul class="lines past">${binned.map(one => html`<li key=${one.name}>
      <div><b>${one.name}</b><small>${words.binned(one.owner, when(one.purge_at_s))}</small></div>
      <div class="buttons">
        <button type="button" aria-disabled=${busy} onClick=${() => act('POST', `${name(one.name)}/activate`)}>${words.revive}</button>
        <${Sure} label=${words.erase} question=${words.eraseSure(one.name)} busy=${busy} run=${() => act('DELETE', `${name(one.name)}?purge=true`)} />
      </div>
    </li>`)}</ul>
  <//>`
}
