// What happened: events of the group, and what this computer saw of the others, told as people would.

import { ask } from './api.js'
import { texts } from './texts.js'

const KEPT = 200
const TOGETHER_S = 20
const PRESENCE = ['node_online', 'node_offline', 'node_left']
const PLAIN = ['unpersisted_write', 'joined', 'created', 'updated', 'renamed', 'activated', 'deactivated', 'scaled', 'service_removed', 'service_transferred',
  'role_changed', 'member_removed', 'node_removed', 'left']

export class Story {
  constructor() {
    this.place = 0
    this.heard = 0
    this.moments = []
  }

  /** Ask for what is new; returns the newest lines, the latest first: `{at, text}`. */
  async read() {
    for (let last = false; !last;) {
      const found = await ask('GET', `events?topics=group&after=${this.place}`)
      for (const event of found.events) this.take(event.at_s, event.kind, event, event.node)
      this.place = found.cursor
      last = found.at_end || !found.events.length
    }
    for (const notice of await ask('GET', `node/events?follow=false&after_s=${this.heard}`)) {
      this.heard = Math.max(this.heard, notice.at_s)
      if (PRESENCE.includes(notice.kind)) this.take(notice.at_s, notice.kind, notice, notice.node)
    }
    this.moments.sort((one, other) => one.at - other.at)
    this.moments.splice(0, this.moments.length - KEPT)
    return this.told()
  }

  take(at, kind, about, computer) {
    this.moments.push({ at, kind, service: about.service, text: about.text, computer: about.about_node || computer })
  }

  told() {
    const lines = []
    const dark = {}, born = {}
    for (const { at, kind, service, text, computer } of this.moments) {
      const before = lines.at(-1)
      if (kind === 'replica_ready') {
        if (before?.runs === service && at - before.at < TOGETHER_S) {
          if (!before.places.includes(computer)) before.places.push(computer)
        } else lines.push({ at, runs: service, places: [computer] })
      } else if (kind === 'node_offline') {
        dark[computer] = true
        lines.push({ at, text: texts.story.absent(computer) })
      } else if (kind === 'node_left') {
        dark[computer] = true
        lines.push({ at, text: texts.story.left(computer) })
      } else if (kind === 'node_online') {
        if (dark[computer]) lines.push({ at, text: texts.story.back(computer) })
        dark[computer] = false
      } else if (kind === 'repaired') {
        // What was just brought is complete for the first time.
        if (at - (born[service] || 0) > TOGETHER_S) lines.push({ at, text: texts.story.repaired(service) })
      } else if (kind === 'service_degraded') lines.push({ at, text: texts.story.missing(service) })
      else if (PLAIN.includes(kind)) {
        if (kind === 'created') born[service] = at
        lines.push({ at, text: texts.story.plain(text) })
      }
    }
    for (const line of lines) if (line.runs) line.text = texts.story.runs(line.runs, line.places)
    return lines.reverse()
  }
}
