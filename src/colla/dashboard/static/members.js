// The Members view: a table of all members and their nodes, followed by invites and access tokens.

import { describeNodeStatus, isUp, listOrEmpty, serviceHref } from './components.js'
import { Invites } from './invites.js'
import { texts } from './texts.js'
import { AccessTokens } from './tokens.js'
import { html } from './vendor/preact-htm.js'

const labels = texts.members

export function MembersView({ status, members: response, invites, tokens, refresh }) {
  const members = listOrEmpty(response)
  const nodeCount = status.nodes.filter(node => node.status !== 'left' || node.me).length
  const me = members.find(member => member.me)
  return html`
    <h1>${members.length > 1 ? labels.title(members.length, nodeCount) : labels.onlyMember}</h1>
    <${NodeTable} ...${{ status, members }} />
    <${Invites} invites=${listOrEmpty(invites)} refresh=${refresh} />
    <${AccessTokens} tokens=${listOrEmpty(tokens)} ...${{ status, me, refresh }} />`
}

function NodeTable({ status, members }) {
  const services = status.services.filter(service => service.active)
  return html`<section class="card node-table" tabindex="0" aria-label=${labels.table}><table>
    <thead><tr>
      ${labels.columns.map(column => html`<th scope="col" key=${column}>${column}</th>`)}
      ${services.map(({ id, name }) => html`
        <th scope="col" class="placement" key=${id}><a href=${serviceHref(name)}>${name}</a></th>`)}
    </tr></thead>
    ${members.map(member => html`<tbody key=${member.id}>
      <tr><th scope="rowgroup" colspan=${labels.columns.length + services.length}>
        ${member.name}
        ${member.me && html` <span class="tag">${labels.you}</span>`}
        ${labels.roles[member.role] && html` <span class="tag">${labels.roles[member.role]}</span>`}
      </th></tr>
      ${status.nodes.filter(node => node.member === member.name).map(node => html`
        <${NodeRow} key=${node.node} ...${{ node, services }} />`)}
    </tbody>`)}
  </table></section>`
}

function NodeRow({ node, services }) {
  const statusText = describeNodeStatus(node)
  return html`<tr>
    <th scope="row">
      <i class=${`dot ${isUp(node) ? 'good' : ''}`}></i>${node.name}
      ${statusText && html` <small>${statusText}</small>`}
      ${node.version && html`<small class="version" title=${node.version}>
        colla ${node.version.split('+')[0]}</small>`}
    </th>
    <td><${Connection} node=${node} /></td>
    <td>${node.cpus ? labels.contribution(node) : labels.noContribution}</td>
    ${services.map(service => html`<td class="placement" key=${service.id}>
      ${service.locations.some(replica => replica.node === node.node)
        ? html`<span class="placed" data-name=${service.name} role="img"
            aria-label=${labels.runsOn(service.name, node.name)}></span>`
        : html`<span class="not-placed" role="img" aria-label=${labels.notRunning}></span>`}
    </td>`)}
  </tr>`
}

/** Draw the connection to a node as a line. A relayed or forwarded connection has a third dot in the middle. */
function Connection({ node }) {
  if (node.me) return texts.thisNode
  if (!isUp(node) || !node.path) return html`<span class="muted">${labels.notConnected}</span>`
  const isRelayed = node.path !== 'direct'
  return html`<span class="connection">
    <svg viewBox="0 0 44 12" aria-hidden="true" class=${isRelayed ? 'relayed' : 'direct'}>
      <path d="M5 6H39" /><circle cx="4" cy="6" r="3" /><circle cx="40" cy="6" r="3" />
      ${isRelayed && html`<circle cx="22" cy="6" r="3" />`}
    </svg>
    ${labels[node.path]}, ${labels.roundTrip(node.rtt_ms)}
  </span>`
}
