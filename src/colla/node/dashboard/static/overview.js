// The Overview: the group's health in one sentence, a live diagram of its nodes, and the failure forecast.

import { request, session } from './api.js'
import {
  Card, describeNodeStatus, ErrorNotice, isUp, runningNodes, serviceHref, Warning,
} from './components.js'
import { formatTime, texts } from './texts.js'
import { UpgradeNotice } from './upgrade.js'
import { html, useEffect, useLayoutEffect, useRef, useState } from './vendor/preact-htm.js'
import { Trash, useVolumes } from './volume.js'
import { Findings, InviteButton } from './warnings.js'

const labels = texts.overview
const ACTIVITY_SHOWN = 6
const UPGRADE_CODES = ['upgrade_offered', 'upgrade_failed', 'upgrade_stalled']
const ANIMATION = { duration: 700, easing: 'cubic-bezier(.3,.9,.3,1)' }

const namesOf = items => items.map(item => item.name)
const listFindings = tolerance => (tolerance || []).flatMap(one => one.findings)
const listUnavailable = tolerance =>
  listFindings(tolerance).filter(({ code }) => code === 'volume_unavailable').map(one => one.service)
const countMembers = nodes => new Set(nodes.map(node => node.member)).size

const acceptsReplicas = node => isUp(node) && !node.paused && !node.draining
  && node.agents.includes('executor') && node.cpus > 0

/** Return the names of the nodes that store the service's volume but do not run the service. */
const standbyNodes = (service, volumes) => (volumes[service.name]?.replicas || [])
  .filter(replica => replica.has_data && replica.role !== 'former')
  .map(replica => replica.node)
  .filter(node => !runningNodes(service).includes(node))

/** Summarize the group's health as `[severity, headline, detail]`. The severity is a CSS class. */
function assessHealth({ services }, tolerance) {
  const active = services.filter(service => service.active)
  const down = active.filter(service => !service.locations.length && !service.is_starting)
  const starting = active.filter(service => service.is_starting)
  if (!active.length) return ['', ...labels.noServices]
  if (down.length && down.every(service => service.secrets_missing.length)) {
    return ['warn', ...labels.secretsMissing(namesOf(down))]
  }
  if (down.length) return ['bad', ...labels.down(namesOf(down))]
  const blocked = listUnavailable(tolerance)
  if (blocked.length) return ['bad', ...labels.unavailable(blocked)]
  if (starting.length) return ['', labels.starting(namesOf(starting)), '']
  const withOutcome = outcome =>
    (tolerance || []).filter(one => one.outcome === outcome).map(one => one.service)
  const stopping = withOutcome('stops'), uncertain = withOutcome('unknown')
  const surviving = withOutcome('survives')
  if (stopping.length) return ['good', labels.healthy, labels.notRedundant(stopping)]
  if (uncertain.length) return ['good', labels.healthy, labels.maybeRedundant(uncertain)]
  // Make no claim until the node has assessed every service.
  return ['good', labels.healthy,
    active.every(({ name }) => surviving.includes(name)) ? labels.redundant : '']
}

function describeUsage({ nodes, services }, volumes) {
  const running = services.filter(service => service.active && service.locations.length)
  if (!running.length) {
    const online = nodes.filter(isUp)
    return labels.nodesOnline(online.length, countMembers(online))
  }
  const inUse = running.flatMap(service => [...runningNodes(service), ...standbyNodes(service, volumes)])
  const used = nodes.filter(node => inUse.includes(node.name))
  return labels.usage(namesOf(running), used.length, countMembers(used))
}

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
 * Fetch the fault tolerance of the running services whenever `status` changes. The headline and the forecast
 * both show this one response. Returns `{tolerance}`, `{error}`, or `{}` before the first response.
 */
function useFaultTolerance(status) {
  const [state, setState] = useState({})
  const pending = useRef(false)
  useEffect(() => {
    if (pending.current) return
    pending.current = true
    request('GET', 'fault-tolerance')
      .then(tolerance => ({ tolerance }), error => ({ error }))
      .then(result => { pending.current = false; setState(result) })
  }, [status])
  return state
}

export function Overview({ status, activity, trash, refresh }) {
  const diagram = useRef(null)
  const [clicked, select] = useState('')
  const active = status.services.filter(service => service.active)
  const volumes = useVolumes(active, status)
  const { tolerance, error } = useFaultTolerance(status)
  const [severity, headline, detail] = assessHealth(status, tolerance)
  // The upgrade has a notice of its own.
  const findings = [...status.findings, ...listFindings(tolerance)]
    .filter(({ code }) => !UPGRADE_CODES.includes(code))
    .sort((a, b) => (b.status === 'problem') - (a.status === 'problem'))
  const nodes = status.nodes.filter(node => node.status !== 'left' || node.me)
  // If the selected node really fails, the diagram drops the forecast and shows the actual state.
  const online = nodes.filter(node => node.status === 'online')
  const siteOf = node => texts.forecast.site(node.site)
  const failed = online.filter(node => [node.name, siteOf(node)].includes(clicked))
  const selected = failed.length ? clicked : ''
  const sites = [...new Set(online.filter(node => node.site).map(siteOf))].sort()
  useEffect(() => { if (clicked && !selected) select('') }, [clicked, selected])
  const [table, key] = sites.includes(selected) ? ['site_forecasts', failed[0].site] : ['forecasts', selected]
  const forecasts = selected && tolerance
    ? tolerance.filter(one => Object.hasOwn(one[table], key)).map(one => one[table][key]) : null
  useChipAnimation(diagram, JSON.stringify([forecasts, active.map(runningNodes)]))
  const renderNode = node => {
    const isSelected = failed.includes(node)
    const running = active.filter(service => runningNodes(service).includes(node.name))
    const standbys = active.filter(service => standbyNodes(service, volumes).includes(node.name))
    return html`<${NodeTile} key=${node.node} ...${{ node, isSelected, select }}
      unavailable=${listUnavailable(tolerance)} site=${sites.length > 1 && node.site}
      running=${forecasts && isSelected ? [] : running}
      standbys=${isSelected || !isUp(node) ? [] : standbys}
      incoming=${(forecasts || []).filter(forecast => forecast.candidate_nodes.includes(node.name))} />`
  }
  return html`
    <h1 aria-live="polite" aria-atomic="true"><em class=${severity}>${headline}</em> ${detail}</h1>
    <p class="subtitle">${describeUsage(status, volumes)}</p>
    <${UpgradeNotice} ...${{ status, refresh }} />
    <section class="nodes" ref=${diagram} aria-label=${labels.diagram}
      onKeyDown=${event => event.key === 'Escape' && select('')}>${nodes.map(renderNode)}</section>
    ${sites.length > 1 && html`<div class="buttons sites">${sites.map(site => html`
      <button type="button" key=${site} aria-pressed=${site === selected}
        onClick=${() => select(site === selected ? '' : site)}>${texts.forecast.openSite(site)}</button>`)}
    </div>`}
    <div role="status">
      ${forecasts && html`<${Forecast} nodeName=${selected} forecasts=${forecasts} />`}
      <${ErrorNotice} error=${selected && error} />
    </div>
    <${RiskWarning} ...${{ tolerance, select }} />
    <${Findings} ...${{ findings, status, refresh }} />
    <div class="row">
      <${Card} title=${labels.activity}><${Activity} entries=${activity} /><//>
      ${!session.readOnly && html`<${Card} title=${labels.nextSteps}><div class="buttons">
        <a class="button primary" href="#/members">${labels.invite}</a>
        <a class="button" href="#/deploy">${labels.deploy}</a>
      </div><//>`}
    </div>
    <${Trash} ...${{ trash, refresh }} />`
}

/** One warning for all services that would stop if some node failed. */
function RiskWarning({ tolerance, select }) {
  const atRisk = (tolerance || []).filter(one => one.outcome === 'stops')
  if (!atRisk.length) return null
  const nodes = [...new Set(atRisk.flatMap(one => one.critical_nodes))]
  const blockers = atRisk.flatMap(one => one.critical_nodes.map(node => one.forecasts[node].blocked_by))
  const needsGateway = blocker => ['gateway', 'name_server'].includes(blocker)
  return html`<${Warning} text=${labels.atRisk(atRisk.map(one => one.service), nodes)}>
    <button type="button" onClick=${() => select(nodes[0])}>${labels.showForecast}</button>
    ${blockers.some(needsGateway)
      && html`<a class="button" href="#/settings/domains">${labels.addGateway}</a>`}
    ${!blockers.every(needsGateway) && html`<${InviteButton} />`}
  <//>`
}

function forecastSeverity({ outcome, remaining_nodes, blocked_by, capacity_contended }) {
  if (outcome === 'stops') return 'bad'
  return outcome === 'survives' && remaining_nodes.length && !blocked_by && !capacity_contended
    ? 'good' : 'warn'
}

function Forecast({ nodeName, forecasts }) {
  const card = useRef(null)
  useEffect(() => { card.current.scrollIntoView({ block: 'nearest' }) }, [nodeName])
  return html`<section class="card forecast" ref=${card}>
    <h2>${texts.forecast.title(nodeName)}</h2>
    ${!forecasts.length ? texts.forecast.empty : html`<ul>${forecasts.map(forecast => html`
      <li key=${forecast.service}>
        <b class=${forecastSeverity(forecast)}>${forecast.service}</b> ${texts.forecast.outcome(forecast)}
      </li>`)}</ul>`}
  </section>`
}

/**
 * One node of the diagram. `incoming` holds the forecasts that name it as a candidate, and `unavailable` the
 * names of the services whose volume is not writable.
 */
function NodeTile({ node, site, running, unavailable, standbys, incoming, isSelected, select }) {
  const isEmpty = !running.length && !standbys.length && !incoming.length
  const emptyLabel = acceptsReplicas(node) ? labels.idle : labels.notContributing
  const caption = isSelected ? texts.forecast.assumedDown : describeNodeStatus(node) || isEmpty && emptyLabel
  const isImpaired = node.status === 'suspected' || node.paused || node.draining
  const severity = !isUp(node) || isSelected ? '' : isImpaired ? 'warn' : 'good'
  const action = isSelected ? texts.forecast.close : texts.forecast.open
  const isCertain = forecast => forecast.candidate_nodes.length === 1 && !forecast.capacity_contended
  return html`
    <article class=${`node ${isSelected || node.status !== 'online' ? 'down' : ''}`} aria-label=${node.name}>
      <div class="screen">
        ${running.map(service => html`<a key=${service.id} href=${serviceHref(service.name)}
          class=${unavailable.includes(service.name) ? 'chip unavailable' : 'chip'}
          data-chip=${`${service.name}@${node.name}`}>${service.name}</a>`)}
        ${incoming.map(forecast => html`
          <span key=${forecast.service} class="chip incoming" data-chip=${`${forecast.service}@${node.name}`}>
            ${forecast.service} <small>${texts.forecast.takesOver(isCertain(forecast))}</small>
          </span>`)}
        ${standbys.map(service => html`<a key=${`standby ${service.id}`} class="chip standby"
          href=${serviceHref(service.name)}>${labels.standby(service.name)}</a>`)}
        ${caption && html`<span class="caption">${caption}</span>`}
      </div>
      <h2><i class=${`dot ${severity}`}></i>${node.name}</h2>
      <small>${node.member}${node.me && !session.member ? ` · ${texts.thisNode}` : ''}</small>
      ${site && html`<small>${texts.forecast.atSite(site)}</small>`}
      <button type="button" class="what-if" disabled=${node.status !== 'online'}
        aria-label=${`${node.name}: ${action}`}
        onClick=${() => select(isSelected ? '' : node.name)}>${action}</button>
    </article>`
}

const Activity = ({ entries }) => entries.length
  ? html`<dl class="activity">${entries.slice(0, ACTIVITY_SHOWN).map(({ at_s, text }) => html`
      <div key=${at_s + text}><dt>${formatTime(at_s)}</dt><dd>${text}</dd></div>`)}</dl>`
  : html`<p class="muted">${labels.noActivity}</p>`
