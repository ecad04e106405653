// Home: whether everything answers, in one sentence, and the group itself as a picture that lives.

import { ask, name } from './api.js'
import { Bin, useData } from './data.js'
import { Card, Failure, isHere, isWilling, moment, standing } from './parts.js'
import { texts } from './texts.js'
import { html, useEffect, useLayoutEffect, useRef, useState } from './vendor/preact-htm.js'

const STORY_SHOWN = 6
const FLIGHT_MS = 700

const placesOf = service => [...new Set(service.locations.map(one => one.node_name))]

/** The computers that are here and have its data, without running it. */
const copiesOf = (service, data) => (data[service.name]?.replicas || [])
  .filter(seat => seat.has_data && seat.role !== 'former' && !placesOf(service).includes(seat.node)).map(seat => seat.node)

/** The sentence: `[mood, first half, second half]`. */
export function judged({ nodes: computers, services }, data) {
  const { home } = texts
  const active = services.filter(one => one.active)
  const down = active.filter(one => !one.locations.length)
  const names = some => some.map(one => one.name)
  const lacking = down.filter(one => one.secrets_missing.length)
  if (!active.length) return ['calm', ...home.nothing]
  if (lacking.length === down.length && down.length) return ['warn', ...home.downForLack(names(lacking), home.secrets)]
  if (down.length) return ['bad', ...home.down(names(down))]
  if (computers.filter(isHere).length === 1) return ['good', ...home.alone]
  if (active.some(one => one.specification.volume && !data[one.name]?.replicas)) return ['good', home.safe[0], '']
  const thin = active.filter(one => one.specification.volume ? data[one.name].replicas.some(seat => seat.critical) : placesOf(one).length < 2)
  return thin.length ? ['good', ...home.thin(names(thin))] : ['good', ...home.safe]
}

function summary({ nodes: computers, services }, data) {
  const { home } = texts
  const active = services.filter(one => one.active && one.locations.length)
  const serving = new Set(active.flatMap(one => [...placesOf(one), ...copiesOf(one, data)]))
  const people = some => new Set(some.map(one => one.member)).size
  if (!active.length) {
    const here = computers.filter(isHere)
    return home.computers(here.length, people(here))
  }
  const names = active.map(one => one.name)
  const used = computers.filter(one => serving.has(one.name))
  return home.lives(names.length > 4 ? home.many(names) : names, used.length, people(used))
}

/** What comes to a computer flies there from where the same was. */
function useFlights(scene, placed) {
  const before = useRef({})
  useLayoutEffect(() => {
    const now = {}
    const calm = matchMedia('(prefers-reduced-motion: reduce)').matches
    const chips = [...scene.current.querySelectorAll('[data-chip]')]
    const stays = key => chips.some(chip => chip.dataset.chip === key)
    const origins = Object.entries(before.current).sort(([one], [other]) => stays(one) - stays(other))
    for (const chip of chips) {
      for (const flight of chip.getAnimations()) flight.finish()
      const key = chip.dataset.chip
      const { x, y } = chip.getBoundingClientRect()
      now[key] = { x: x + scrollX, y: y + scrollY }
      const from = before.current[key] || origins.find(([old]) => old.split('@')[0] === key.split('@')[0])?.[1]
      if (!from || calm || !Object.keys(before.current).length) continue
      const dx = from.x - now[key].x, dy = from.y - now[key].y
      if (Math.abs(dx) + Math.abs(dy) < 2) continue
      chip.animate([{ transform: `translate(${dx}px, ${dy}px)` }, { transform: 'none' }], { duration: FLIGHT_MS, easing: 'cubic-bezier(.3,.9,.3,1)' })
    }
    before.current = now
  }, [placed])
}

/** What the masters say would happen without this computer, asked again with each look at the group: `{fates}`, `{error}` or nothing yet. */
function useForecast(computer, status) {
  const [told, tell] = useState({})
  const waiting = useRef('')
  useEffect(() => {
    if (waiting.current === computer) return
    waiting.current = computer
    if (!computer) return
    ask('GET', `nodes/${name(computer)}/what-if`).then(fates => ({ fates }), error => ({ error })).then(found => {
      if (waiting.current !== computer) return
      waiting.current = ''
      tell({ computer, ...found })
    })
  }, [computer, status])
  useEffect(() => tell({}), [computer])
  return told.computer === computer ? told : {}
}

export function Home({ status, story, binned, look }) {
  const scene = useRef(null)
  const [wished, askAbout] = useState('')
  const data = useData(status.services.filter(each => each.active), status)
  const [mood, one, other] = judged(status, data)
  const computers = status.nodes.filter(each => each.status !== 'left' || each.me)
  const active = status.services.filter(each => each.active)
  // When it falls silent indeed, the picture shows what is.
  const asked = computers.some(each => each.name === wished && each.status === 'online') ? wished : ''
  useEffect(() => { if (wished && !asked) askAbout('') }, [wished, asked])
  const { fates, error } = useForecast(asked, status)
  useFlights(scene, JSON.stringify([fates, active.map(placesOf)]))
  return html`
    <h1 aria-live="polite" aria-atomic="true"><em class=${mood}>${one}</em> ${other}</h1>
    <p class="sub">${summary(status, data)}</p>
    <section class="scene" ref=${scene} aria-label=${texts.home.picture} onKeyDown=${event => event.key === 'Escape' && askAbout('')}>
      ${computers.map(computer => html`<${Computer} key=${computer.node} computer=${computer}
        asked=${asked === computer.name} askAbout=${askAbout} coming=${(fates || []).filter(fate => fate.candidate_nodes.includes(computer.name))}
        copies=${asked === computer.name || !isHere(computer) ? [] : active.filter(each => copiesOf(each, data).includes(computer.name))}
        services=${fates && asked === computer.name ? [] : active.filter(each => placesOf(each).includes(computer.name))} />`)}
    </section>
    <div role="status">${fates && html`<${Forecast} computer=${asked} fates=${fates} />`}<${Failure} error=${error} /></div>
    <div class="row">
      <${Card} title=${texts.home.happened}><${Happened} lines=${story} /><//>
      <${Card} title=${texts.home.next}>
        <div class="buttons"><a class="button first" href="#/people">${texts.home.invite}</a><a class="button" href="#/add">${texts.home.add}</a></div>
      <//>
    </div>
    <${Bin} ...${{ binned, look }} />`
}

function Forecast({ computer, fates }) {
  const { what } = texts
  const card = useRef(null)
  useEffect(() => { card.current.scrollIntoView({ block: 'nearest' }) }, [computer])
  const mood = ({ remaining_nodes: staying, blocked_by: lacks, capacity_contended: crowded }) => staying.length && !lacks && !crowded ? 'good' : !staying.length && lacks && lacks !== 'no_response' ? 'bad' : 'warn'
  return html`<section class="card forecast" ref=${card}><h2>${what.title(computer)}</h2>
    ${fates.length ? html`<ul>${fates.map(fate => html`<li key=${fate.service}><b class=${mood(fate)}>${fate.service}</b> ${what.fate(fate)}</li>`)}</ul>` : what.nothing}
  </section>`
}

function Computer({ computer, services, copies, coming, asked, askAbout }) {
  const { home, what } = texts
  const on = isHere(computer)
  const how = asked ? what.dead : standing(computer) || (services.length + copies.length + coming.length ? '' : isWilling(computer) ? home.idle : home.none)
  return html`
    <article class=${`pc ${asked || computer.status !== 'online' ? 'dark' : ''}`} aria-label=${computer.name}>
      <div class="screen">
        ${services.map(service => html`<a key=${service.id} class="chip" data-chip=${`${service.name}@${computer.name}`} href=${`#/service/${name(service.name)}`}>${service.name}</a>`)}
        ${coming.map(fate => html`<span key=${fate.service} class="chip coming" data-chip=${`${fate.service}@${computer.name}`}>${fate.service} <small>${fate.candidate_nodes.length > 1 || fate.capacity_contended ? what.mayTake : what.takes}</small></span>`)}
        ${copies.map(service => html`<a key=${`data ${service.id}`} class="chip copy" href=${`#/service/${name(service.name)}`}>${texts.data.copy(service.name)}</a>`)}
        ${how && html`<span class="how">${how}</span>`}
      </div>
      <h2><i class=${`dot ${on && !asked ? computer.status === 'suspected' || computer.paused || computer.draining ? 'warn' : 'good' : ''}`}></i>${computer.name}</h2>
      <small>${computer.member}${computer.me ? ` · ${home.here}` : ''}</small>
      <button type="button" class="what-if" disabled=${computer.status !== 'online'} aria-label=${`${computer.name}: ${asked ? what.back : what.ask}`}
        onClick=${() => askAbout(asked ? '' : computer.name)}>${asked ? what.back : what.ask}</button>
    </article>`
}

const Happened = ({ lines }) => lines.length
  ? html`<dl class="story">${lines.slice(0, STORY_SHOWN).map(line => html`
      <div key=${line.at + line.text}><dt>${moment(line.at)}</dt><dd>${line.text}</dd></div>`)}</dl>`
  : html`<p class="soft">${texts.home.quiet}</p>`
