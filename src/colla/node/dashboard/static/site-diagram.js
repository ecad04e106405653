// The nodes on the home page, grouped by site, and the forecast of what the failure of one would do.

import { encode, session } from './api.js'
import { ServiceIcon } from './app-icon.js'
import { describeNodeStatus, ErrorNotice, isUp, runningNodes, serviceHref, usePoll } from './components.js'
import { LossList } from './losses.js'
import { capitalize, texts } from './texts.js'
import { html, useEffect, useLayoutEffect, useRef } from './vendor/preact-htm.js'

const labels = texts.diagram
const ANIMATION = { duration: 700, easing: 'cubic-bezier(.3,.9,.3,1)' }
const LOSSES_INTERVAL_MS = 30_000
const SEVERITIES = ['bad', 'warn', 'good']

const acceptsReplicas = node => isUp(node) && !node.paused && !node.draining
  && node.agents.includes('executor') && node.cpus > 0

/** Return `[key, items]` for each key that `findKey` returns, in the order of their first items. */
const groupBy = (items, findKey) =>
  [...new Set(items.map(findKey))].map(key => [key, items.filter(item => findKey(item) === key)])

/**
 * Animate the service chips when `placement` changes (the FLIP technique). A chip's key is `SERVICE@NODE`.
 * A new chip starts at a previous chip of the same service, preferably one that has disappeared.
 */
function useChipAnimation(diagram, placement) {
  const previous = useRef({})
  useLayoutEffect(() => {
    const positions = {}
    const reducedMotion = matchMedia('(prefers-reduced-motion: reduce)').matches
    const chips = [...diagram.current.querySelectorAll('[data-chip]')]
    const remains = key => chips.some(chip => chip.dataset.chip === key)
    const serviceOf = key => key.split('@')[0]
    const origins = Object.entries(previous.current).sort(([a], [b]) => remains(a) - remains(b))
    for (const chip of chips) {
      for (const animation of chip.getAnimations()) animation.finish()
      const key = chip.dataset.chip
      const { x, y } = chip.getBoundingClientRect()
      positions[key] = { x: x + scrollX, y: y + scrollY }
      const from = previous.current[key] || origins.find(([old]) => serviceOf(old) === serviceOf(key))?.[1]
      if (!from || reducedMotion) continue
      const dx = from.x - positions[key].x, dy = from.y - positions[key].y
      if (Math.abs(dx) + Math.abs(dy) < 2) continue
      chip.animate([{ transform: `translate(${dx}px, ${dy}px)` }, { transform: 'none' }], ANIMATION)
    }
    previous.current = positions
  }, [placement])
}

/**
 * `apps` holds each service with its `state` and fault-tolerance `report`. `clicked` names the node or site
 * whose failure is forecast, and `select` changes it.
 */
export function SiteDiagram({ nodes, apps, tolerance, dependencies = [], clicked, select }) {
  const diagram = useRef(null)
  const active = apps.filter(app => app.service.active)
  const sites = groupBy(nodes, node => node.site).sort(([a], [b]) => a.localeCompare(b))
  // If the selected node really fails, the diagram drops the forecast and shows the actual state.
  const failed = nodes.filter(node =>
    node.status === 'online' && [node.name, texts.forecast.site(node.site)].includes(clicked))
  const selected = failed.length ? clicked : ''
  useEffect(() => { if (clicked && !selected) select('') }, [clicked, selected])
  const [table, key] = selected && selected !== failed[0].name
    ? ['site_forecasts', failed[0].site] : ['forecasts', selected]
  const forecasts = selected && tolerance
    ? tolerance.filter(one => Object.hasOwn(one[table], key)).map(one => one[table][key]) : null
  const lost = dependencies.filter(one => one.nodes.every(name => failed.some(node => node.name === name)))
  useChipAnimation(diagram, JSON.stringify([forecasts, active.map(app => runningNodes(app.service))]))
  const renderNode = node => {
    const isSelected = failed.includes(node), shown = isSelected || !isUp(node) ? [] : active
    const incoming = shown.flatMap(app => (forecasts || [])
      .filter(one => one.service === app.service.name && one.candidate_nodes.includes(node.name))
      .map(one => ({ ...app, isCertain: one.candidate_nodes.length === 1 && !one.capacity_contended })))
    const isSpare = report => report?.outcome !== 'stops'
      && report?.standbys.some(one => one.node === node.name)
    return html`<${NodeTile} key=${node.node} ...${{ node, isSelected, incoming, select }}
      running=${shown.filter(app => runningNodes(app.service).includes(node.name))}
      stored=${shown.filter(({ service, report }) => report?.volume_nodes.includes(node.name)
        && !runningNodes(service).includes(node.name) && !isSpare(report))}
      standbys=${shown.filter(({ service, report }) => isSpare(report)
        && !incoming.some(app => app.service === service))} />`
  }
  const renderSite = ([site, members]) => {
    const name = texts.forecast.site(site), isSelected = name === selected
    // The failure of a site with one node is that of the node.
    const hasForecast = site && sites.length > 1 && members.filter(one => one.status === 'online').length > 1
    return html`<div key=${site} class="site" style=${{ '--nodes': Math.min(members.length, 3) }}>
      <div class="site-name">
        <svg class="glyph" viewBox="0 0 24 24" aria-hidden="true"><path d="M4 11 12 4l8 7v9H4Z" /></svg>
        <span>${site ? labels.site(site) : labels.noSite}</span>
        ${hasForecast && html`<button type="button" aria-pressed=${isSelected}
          aria-label=${`${site}: ${texts.forecast.openWholeSite}`}
          onClick=${() => select(isSelected ? '' : name)}>${texts.forecast.openWholeSite}</button>`}
      </div>
      <div class="nodes">${members.map(renderNode)}</div>
    </div>`
  }
  return html`<section ref=${diagram} aria-labelledby="nodes-title"
    onKeyDown=${event => event.key === 'Escape' && select('')}>
    <div class="section-title">
      <h2 id="nodes-title">${labels.title}</h2>
      ${!session.readOnly && html`<a class="button" href="#/members/invite">${labels.invite}</a>`}
    </div>
    <div class="sites">${sites.map(renderSite)}</div>
    <div role="status">
      ${forecasts && html`<${Forecast} nodeName=${selected} ...${{ forecasts, lost, failed }} />`}</div>
  </section>`
}

function forecastSeverity({ outcome, remaining_nodes, blocked_by, capacity_contended }) {
  if (outcome === 'stops') return 'bad'
  return outcome === 'survives' && remaining_nodes.length && !blocked_by && !capacity_contended
    ? 'good' : 'warn'
}

/** The forecasts, the worst first. Services with the same outcome share a line. `lost` is what else stops. */
function Forecast({ nodeName, forecasts, lost, failed }) {
  // The node asks all others for their copies, and the answer names private data.
  const path = !session.readOnly && `losses?nodes=${encode(failed.map(node => node.name).join())}`
  const [losses] = usePoll(path, LOSSES_INTERVAL_MS)
  const permanent = Array.isArray(losses) ? losses.filter(loss => loss.is_permanent) : []
  const card = useRef(null)
  useEffect(() => { card.current.scrollIntoView({ block: 'nearest' }) }, [nodeName])
  const lines = SEVERITIES.flatMap(severity =>
    groupBy(forecasts.filter(one => forecastSeverity(one) === severity), texts.forecast.outcome)
      .map(([outcome, same]) => html`<li key=${severity + outcome}>
        <b class=${severity}>${same.map(one => one.service).join(', ')}</b>
        <span>${capitalize(outcome)}</span>
      </li>`))
  return html`<section class="card forecast" ref=${card}>
    <h2>${texts.forecast.title(nodeName)}</h2>
    <${LossList} losses=${permanent} />
    ${losses instanceof Error && html`<${ErrorNotice} error=${losses} />`}
    ${lines.length ? html`<ul>${lines}</ul>` : !permanent.length && texts.forecast.empty}
    ${lost.length > 0 && html`<p>${texts.forecast.lost([...new Set(lost.map(one => one.effect))])}</p>`}
  </section>`
}

/** A row of apps on a node. `place` is the node's name if the chips take part in the animation. */
const Chips = ({ label, kind = '', apps, place }) => apps.length > 0 && html`<div class="placed-apps">
  <small>${label}</small>
  <div class="chips">${apps.map(({ service, state }) => html`
    <a key=${service.id} class=${`chip ${kind || state}`} href=${serviceHref(service.name)}
      data-chip=${place && `${service.name}@${place}`}>
      <${ServiceIcon} service=${service} />${service.name}
    </a>`)}</div>
</div>`

/** One node of the diagram. `incoming` holds the apps whose forecasts name it as a candidate. */
function NodeTile({ node, running, standbys, stored, incoming, isSelected, select }) {
  const isEmpty = !running.length && !standbys.length && !stored.length && !incoming.length
  const emptyLabel = acceptsReplicas(node) ? labels.idle : labels.notContributing
  const caption = isSelected ? texts.forecast.assumedDown : describeNodeStatus(node) || isEmpty && emptyLabel
  const isImpaired = node.status === 'suspected' || node.paused || node.draining
  const uptime = (!node.usually_on || node.is_answer_overridden)
    && ` · ${texts.nodeStatus.uptime(node.usually_on, node.is_answer_overridden)}`
  const isAsleep = !isUp(node) && !node.usually_on
  const severity = isSelected || isAsleep ? '' : !isUp(node) ? 'bad' : isImpaired ? 'warn' : 'good'
  const action = isSelected ? texts.forecast.close : texts.forecast.open
  return html`<article class=${`node ${isSelected || !isUp(node) ? 'down' : ''}`} aria-label=${node.name}>
    <header>
      <h3><i class=${`dot ${severity}`}></i>${node.name}</h3>
      <small>${node.member}${node.me && !session.member ? ` · ${texts.thisNode}` : ''}${uptime}</small>
      <button type="button" class="what-if" disabled=${node.status !== 'online'}
        aria-label=${`${node.name}: ${action}`}
        onClick=${() => select(isSelected ? '' : node.name)}>${action}</button>
    </header>
    ${[true, false].map(isCertain => html`<${Chips} label=${texts.forecast.takesOver(isCertain)}
      kind="incoming" apps=${incoming.filter(app => app.isCertain === isCertain)} place=${node.name} />`)}
    <${Chips} label=${labels.runs} apps=${running} place=${node.name} />
    <${Chips} label=${labels.standby} kind="standby" apps=${standbys} />
    <${Chips} label=${labels.stores} kind="standby" apps=${stored} />
    ${caption && html`<span class="caption">${capitalize(caption)}</span>`}
  </article>`
}
