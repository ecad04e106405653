// People and computers: who is here, who gives what, what runs where, how they reach each other; and invitations.

import { AnswerLine } from './answer.js'
import { ask, name } from './api.js'
import { Card, Failure, day, isHere, standing, useAction } from './parts.js'
import { Passes } from './passes.js'
import { sizeText, texts } from './texts.js'
import { html, useState } from './vendor/preact-htm.js'

const words = texts.people

export function People({ status, members, tickets, passes, look }) {
  const people = members instanceof Error ? [] : members
  const open = tickets instanceof Error ? [] : tickets.filter(one => one.status === 'open')
  return html`
    <h1>${people.length > 1 ? words.title(people.length, status.nodes.filter(one => one.status !== 'left' || one.me).length) : words.alone}</h1>
    <${Matrix} status=${status} people=${people} />
    <div class="row">
      <${Invite} look=${look} />
      <${AnswerLine} look=${look} />
      ${open.length > 0 && html`<${Open} tickets=${open} look=${look} />`}
    </div>
    <${Passes} status=${status} people=${people} passes=${passes} look=${look} />`
}

function Matrix({ status, people }) {
  const services = status.services.filter(one => one.active)
  const runs = (service, computer) => service.locations.some(one => one.node === computer.node)
  return html`<section class="card matrix" tabindex="0" aria-label=${words.who}><table>
    <thead><tr><th scope="col">${words.columns.computer}</th><th scope="col">${words.columns.link}</th><th scope="col">${words.columns.gives}</th>
      ${services.map(one => html`<th scope="col" class="what" key=${one.id}><a href=${`#/service/${name(one.name)}`}>${one.name}</a></th>`)}</tr></thead>
    ${people.map(person => {
      const computers = status.nodes.filter(one => one.member === person.name)
      return html`<tbody key=${person.id}>
        <tr><th scope="rowgroup" colspan=${3 + services.length}>${person.name}${person.me && html` <span class="tag">${words.me}</span>`}
          ${words.roles[person.role] && html` <span class="tag">${words.roles[person.role]}</span>`}</th></tr>
        ${computers.map(computer => html`<tr key=${computer.node} class=${isHere(computer) ? '' : 'away'}>
          <th scope="row"><i class=${`dot ${isHere(computer) ? 'good' : ''}`}></i>${computer.name}${standing(computer) && html` <small>${standing(computer)}</small>`}</th>
          <td><${Link} computer=${computer} /></td>
          <td>${computer.cpus ? words.gives(computer.cpus, sizeText(computer.memory_bytes), sizeText(computer.disk_bytes)) : words.nothing}</td>
          ${services.map(service => html`<td class="what" key=${service.id}>${runs(service, computer)
            ? html`<span class="mark-on" data-name=${service.name} role="img" aria-label=${words.runs(service.name, computer.name)}></span>`
            : html`<span class="mark-off" aria-label=${words.notHere} role="img"></span>`}</td>`)}
        </tr>`)}
      </tbody>`
    })}
  </table></section>`
}

/** The way to a computer, drawn: a line for a direct one, over a point in between when a member's computer passes it on. */
function Link({ computer }) {
  if (computer.me) return words.here
  if (!isHere(computer) || !computer.path) return html`<span class="soft">${words.far}</span>`
  const relayed = computer.path === 'relayed'
  return html`<span class="link"><svg viewBox="0 0 44 12" aria-hidden="true" class=${computer.path}>
    <path d="M5 6H39" /><circle cx="4" cy="6" r="3" /><circle cx="40" cy="6" r="3" />${relayed && html`<circle cx="22" cy="6" r="3" />`}</svg>
    ${relayed ? words.relayed : words.direct} ${words.ms(computer.rtt_ms)}</span>`
}

function Invite({ look }) {
  const [whom, choose] = useState('friend')
  const [copied, copy] = useState(false)
  const [make, busy, error, made] = useAction(async () => {
    copy(false)
    const invitation = await ask('POST', 'invites', { own_node: whom === 'mine', role: whom === 'guest' ? 'guest' : 'member' })
    // Capitals make a code of fewer squares, and the same ticket.
    const code = await ask('POST', 'qr', { text: invitation.join_token.toUpperCase() })
    return { ...invitation, code, line: invitation.install?.command || `echo ${invitation.join_token} | colla join` }
  }, look)
  const submit = event => { event.preventDefault(); make() }
  const take = async () => { await navigator.clipboard.writeText(made.line); copy(true) }
  return html`<${Card} title=${words.invite} id="invite">
    <form onSubmit=${submit}>
      ${['friend', 'guest', 'mine'].map(each => html`<label key=${each} class="choice"><input type="radio" name="whom" checked=${whom === each} onChange=${() => choose(each)} />${words[each]}</label>`)}
      <button class="first" disabled=${busy}>${words.make}</button>
    </form>
    <${Failure} error=${error} />
    ${made?.connectivity_warning && html`<p class="notice">${made.connectivity_warning}</p>`}
    ${made && html`<div class="invitation" role="status">
      <svg class="code" viewBox=${`0 0 ${made.code.size} ${made.code.size}`} role="img" aria-label=${words.code}><path d=${made.code.path} /></svg>
      <div><b>${words.ready}</b><code tabindex="0">${made.line}</code>
        <button type="button" onClick=${take}>${copied ? words.copied : words.copy}</button>
        <p class="soft">${made.install?.command ? words.installs(made.install) : words.howto} ${words.until(day(made.expires_at_s))}</p></div>
    </div>`}
  <//>`
}

function Open({ tickets, look }) {
  const [revoke, busy, error] = useAction(id => ask('DELETE', `invites/${name(id)}`), look)
  return html`<${Card} title=${words.open}><${Failure} error=${error} /><ul class="lines">${tickets.map(ticket => html`
    <li key=${ticket.id}><span>${words.ticket(ticket, day(ticket.expires_at_s))} <small>${words.by(ticket.inviter)}</small></span>
      <button type="button" disabled=${busy} onClick=${() => revoke(ticket.id)}>${words.revoke}</button></li>`)}</ul><//>`
}
