// What the page asks of this computer's node: the routes of the local API that `dashboard/server.py` lists.

import { texts } from './texts.js'

// Others may give names to things. What would turn the direction of text or end a line is shown, not obeyed.
const OBEYED = /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u200e\u200f\u2028-\u202e\u2066-\u2069\ufeff]/g
const understood = text => JSON.parse(text, (_, value) => typeof value === 'string' ? value.replace(OBEYED, '\ufffd') : value)

export class Refused extends Error {
  constructor(code, message, hint = '') {
    super(message)
    Object.assign(this, { code, hint })
  }
}

/** One request and its answer. Throws `Refused`: with `unreachable` when nobody answers at all. */
export async function ask(method, path, body) {
  let response, text
  try {
    response = await fetch('/api/' + path, {
      method,
      headers: { 'X-Colla-Dashboard': '1', Accept: 'application/json' },
      body: body === undefined ? undefined : body instanceof Blob ? body : JSON.stringify(body),
    })
    text = await response.text()
  } catch {
    throw new Refused('unreachable', texts.unreachable)
  }
  const lines = (response.headers.get('Content-Type') || '').includes('ndjson')
  let value
  try {
    value = lines ? text.split('\n').filter(Boolean).map(understood) : understood(text)
  } catch {
    throw new Refused('not_understood', texts.notUnderstood(response.status))
  }
  if (!response.ok) throw new Refused(value.code || 'failed', value.message || texts.notUnderstood(response.status), value.hint || '')
  return value
}

export const name = encodeURIComponent

/** Change some fields of what this computer gives, as it is now, and keep the rest. `changes` may be a function of that. */
export async function contribute(changes) {
  const { node } = await ask('GET', 'status')
  return ask('POST', 'contribute', { contribution: { ...node.contribution, ...typeof changes === 'function' ? changes(node.contribution) : changes } })
}
