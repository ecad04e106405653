// The member's subscriptions to alerts: their state, what they were sent, and a form to add one.

import { encode, request } from './api.js'
import {
  ActionButton, Card, Field, Form, Item, listOrEmpty, Loaded, SnapshotsLink, serviceHref, usePoll,
} from './components.js'
import { isNotice } from './finding-kinds.js'
import { formatTime } from './texts.js'
import { html } from './vendor/preact-htm.js'
import { FindingNotice } from './warnings.js'

const OWN_NODES = '', ANY_NODE = '*', ADMINISTRATORS = '+'

const labels = {
  addTitle: 'Add a subscription',
  about: 'colla sends one message when a service is down or no longer tolerates a failure, a disk is filling '
    + 'up, a backup, job or certificate renewal fails, or an upgrade is available. It sends another when '
    + 'that is over.',
  url: 'URL',
  urlHint: 'For example ntfys://ntfy.sh/TOPIC, mailtos://USER:PASSWORD@example.org, tgram://TOKEN/CHAT or an '
    + 'https:// webhook. It is stored encrypted and is never shown again. Add it again to change its '
    + 'options.',
  purpose: 'What to send',
  purposes: [
    ['group', 'Alerts about the whole group'],
    ['mine', 'Alerts about my services and nodes'],
    ['heartbeat', 'A heartbeat every minute, for an outside monitor'],
  ],
  senders: 'Who may send',
  sendersHint: 'These nodes can read the URL. Allow at least two, so that one can report the failure of the '
    + 'other.',
  ownNodes: 'Only my nodes',
  anyNode: 'The nodes of all members',
  administrators: names => `My nodes and those of the administrators (${names.join(', ')})`,
  alsoNode: name => `My nodes and ${name}`,
  add: 'Subscribe',
  added: ({ name }) => `Subscribed ${name}. Send a test to check that messages arrive.`,
  summary: one => one.heartbeat ? 'A heartbeat every minute'
    : `${one.kind}, about ${one.mine ? 'your services and nodes' : 'the whole group'}`,
  states: { ready: 'Ready to send', failing: 'Cannot send', refusing: 'Does not send', offline: 'Offline',
    unconfirmed: 'Has not confirmed that it can send' },
  senderList: 'Senders',
  alertList: 'Latest alerts',
  noAlerts: 'Nothing has been reported.',
  sent: one =>
    `${one.is_firing ? 'Firing' : isNotice(one) ? 'Notice' : 'Resolved'}, `
      + `sent by ${one.sender} ${formatTime(one.sent_s)}`,
  open: name => `Open ${name}`,
  change: 'Add or change a URL',
  test: 'Send a test',
  tested: ({ attempts }) => `${attempts.at(-1).node} sent a test.`,
  testFailed: attempts => attempts.map(({ node, error }) => `${node} failed to send: ${error}.`).join(' '),
  remove: 'Remove',
  removeQuestion: name => `Stop sending to ${name}?`,
}

export default function Alerts({ status }) {
  const [subscriptions, refresh] = usePoll('alerts')
  return html`<${Loaded} value=${subscriptions}>${list => html`
    ${list.map(one => html`
      <${Subscription} key=${one.name} subscription=${one} ...${{ status, refresh }} />`)}
    <${SubscriptionForm} key="form" ...${{ status, refresh }} />`}
  <//>`
}

function Subscription({ subscription, status, refresh }) {
  const { name, senders, alerts, findings } = subscription, path = `alerts/${encode(name)}`
  const test = async () => {
    const response = await request('POST', `${path}/test`, {})
    if (!response.delivered) throw new Error(labels.testFailed(response.attempts))
    return response
  }
  const focusForm = () => document.querySelector('#new-subscription input').focus()
  return html`<${Card} title=${name}>
    <p class="muted">${labels.summary(subscription)}</p>
    ${findings.map(finding => html`<${FindingNotice} key=${finding.code} fallback=""
      ...${{ finding, status, refresh }}>
      <button type="button" onClick=${focusForm}>${labels.change}</button>
    <//>`)}
    ${!subscription.heartbeat && html`<h3>${labels.alertList}</h3>
      ${alerts.length === 0 ? html`<p class="muted">${labels.noAlerts}</p>` : html`<ul class="list divided">
        ${alerts.map(one => html`<${Item} key=${one.title} title=${one.title} detail=${labels.sent(one)}>
          ${one.is_firing && one.service
            && html`<a href=${serviceHref(one.service)}>${labels.open(one.service)}</a>`}
          ${one.is_firing && ['service_purged', 'writes_set_aside'].includes(one.code)
            && html`<${SnapshotsLink} />`}
        <//>`)}
      </ul>`}`}
    <h3>${labels.senderList}</h3>
    <ul class="list divided">${senders.map(({ node, state, reason }) => html`
      <${Item} key=${node} title=${node} detail=${labels.states[state] + (reason && `: ${reason}`)} />`)}
    </ul>
    <div class="buttons">
      <${ActionButton} label=${labels.test} name=${`${labels.test}: ${name}`} action=${test}
        done=${labels.tested} refresh=${refresh} />
      <${ActionButton} label=${labels.remove} name=${`${labels.remove}: ${name}`} refresh=${refresh}
        question=${labels.removeQuestion(name)} action=${() => request('DELETE', path)} />
    </div>
  <//>`
}

function SubscriptionForm({ status, refresh }) {
  const others = status.nodes.filter(node => node.member !== status.node.member_name)
  const [members] = usePoll('members')
  const administrators = listOrEmpty(members)
    .filter(member => member.role === 'administrator' && !member.me && member.nodes.length > 0)
  const hasOneNode = status.nodes.length - others.length === 1
  const proposed = hasOneNode && administrators.length > 0 ? ADMINISTRATORS : OWN_NODES
  const via = { [OWN_NODES]: [], [ANY_NODE]: [], [ADMINISTRATORS]: administrators.map(({ id }) => id) }
  const senders = [
    [OWN_NODES, labels.ownNodes],
    ...administrators.length
      ? [[ADMINISTRATORS, labels.administrators(administrators.map(({ name }) => name))]] : [],
    [ANY_NODE, labels.anyNode],
    ...others.map(({ name }) => [name, labels.alsoNode(name)]),
  ]
  const add = fields => request('POST', 'alerts', {
    url: fields.url,
    heartbeat: fields.purpose === 'heartbeat',
    mine: fields.purpose === 'mine',
    any_node: fields.senders === ANY_NODE,
    via: Object.hasOwn(via, fields.senders) ? via[fields.senders] : [fields.senders],
  })
  return html`<${Card} title=${labels.addTitle} id="new-subscription">
    <p class="muted">${labels.about}</p>
    <${Form} submit=${labels.add} action=${add} done=${labels.added} refresh=${refresh}>
      <${Field} label=${labels.url} hint=${labels.urlHint} name="url" required spellcheck=${false} />
      <${Field} label=${labels.purpose} name="purpose" options=${labels.purposes} />
      <${Field} label=${labels.senders} hint=${labels.sendersHint} name="senders" options=${senders}
        initial=${proposed} />
    <//>
  <//>`
}
