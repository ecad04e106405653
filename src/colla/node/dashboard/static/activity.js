// The activity feed. It merges group events with this node's observations of other nodes.

import { request, session } from './api.js'
import { texts, toSentence } from './texts.js'

const EVENTS_MAX = 200
const MERGE_WINDOW_S = 20
const PRESENCE_KINDS = ['node_online', 'node_offline', 'node_left']
// The API names a service that has been removed by its ID.
const SERVICE_ID = /^[0-9a-f]{32}$/
// Events of these kinds are shown with the text that the API provides.
const VERBATIM_KINDS = [
  'volume_consistent',
  'created', 'updated', 'renamed', 'activated', 'deactivated', 'scaled', 'service_removed',
  'service_transferred', 'forced_failover', 'joined', 'left', 'role_changed', 'member_removed',
  'node_removed',
]

export class ActivityFeed {
  constructor() {
    this.groupCursor = 0
    this.lastNodeEventS = 0
    this.events = []
  }

  /** Fetch new events and return the feed's entries, newest first, as `{at_s, text}`. */
  async poll() {
    for (let atEnd = false; !atEnd;) {
      const page = await request('GET', `events?topics=group&after=${this.groupCursor}`)
      this.events.push(...page.events)
      this.groupCursor = page.cursor
      atEnd = page.at_end || !page.events.length
    }
    // A node's own events are private to its owner.
    const path = `node/events?follow=false&after_s=${this.lastNodeEventS}`
    for (const event of session.readOnly ? [] : await request('GET', path)) {
      this.lastNodeEventS = Math.max(this.lastNodeEventS, event.at_s)
      if (PRESENCE_KINDS.includes(event.kind)) this.events.push(event)
    }
    this.events.sort((a, b) => a.at_s - b.at_s)
    this.events.splice(0, this.events.length - EVENTS_MAX)
    return summarize(this.events)
  }
}

/** Turn events (oldest first) into feed entries (newest first), merging or dropping the repetitive ones. */
function summarize(events) {
  const labels = texts.activity
  const entries = [], isDown = {}, isDegraded = {}
  for (const event of events) {
    const { at_s, kind, service } = event
    const node = event.about_node || event.node
    const previous = entries.at(-1)
    const add = text => entries.push({ at_s, text })
    if (SERVICE_ID.test(service) && !VERBATIM_KINDS.includes(kind)) continue
    if (kind === 'replica_ready') {
      if (previous?.service === service && at_s - previous.at_s < MERGE_WINDOW_S) {
        if (!previous.nodes.includes(node)) previous.nodes.push(node)
      } else entries.push({ at_s, service, nodes: [node] })
    } else if (kind === 'node_offline' || kind === 'node_left') {
      isDown[node] = true
      add(kind === 'node_offline' ? labels.offline(node) : labels.shutDown(node))
    } else if (kind === 'node_online') {
      if (isDown[node]) add(labels.backOnline(node))
      isDown[node] = false
    } else if (kind === 'repaired') {
      // A service also reports `repaired` after its first start and after a restore.
      if (isDegraded[service]) add(labels.repaired(service))
      isDegraded[service] = false
    } else if (Object.hasOwn(labels.reworded, kind)) {
      if (kind === 'service_degraded') isDegraded[service] = true
      const text = labels.reworded[kind](service, node, event.about_member)
      if (text !== previous?.text) add(text)
    } else if (VERBATIM_KINDS.includes(kind)) {
      add(toSentence(event.text))
    }
  }
  for (const entry of entries) if (entry.nodes) entry.text = labels.running(entry.service, entry.nodes)
  return entries.reverse()
}
