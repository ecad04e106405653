// Client for the local node's API. `dashboard/routes.py` lists the routes that the dashboard may call.

import { texts } from './texts.js'

// Other members choose many of the names that are displayed. Control characters and bidirectional overrides
// could disguise a name, so every string in a response has them replaced with U+FFFD.
const UNSAFE_CHARACTERS =
  /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u200e\u200f\u2028-\u202e\u2066-\u2069\ufeff]/g
const sanitize = value => typeof value === 'string' ? value.replace(UNSAFE_CHARACTERS, '\ufffd') : value
const parseJson = text => JSON.parse(text, (_, value) => sanitize(value))

/** What this browser may do. The server enforces it, and the dashboard only hides what would be refused. */
export const session = { readOnly: false }

/** A failed request. `code` is the API's error code, and `hint` tells the user what to do. */
export class ApiError extends Error {
  constructor(code, message, hint = '') {
    super(message)
    Object.assign(this, { code, hint })
  }
}

/**
 * Send one request and return the parsed response (an array if the response is NDJSON).
 * A `Blob` body is sent as it is, and any other body as JSON.
 * Throws `ApiError`, with the code `unreachable` if the node does not respond at all.
 */
export async function request(method, path, body) {
  let response, text
  try {
    response = await fetch('/api/' + path, {
      method,
      headers: { 'X-Colla-Dashboard': '1', Accept: 'application/json' },
      body: body === undefined ? undefined : body instanceof Blob ? body : JSON.stringify(body),
    })
    text = await response.text()
  } catch {
    throw new ApiError('unreachable', texts.unreachable)
  }
  const isNdjson = (response.headers.get('Content-Type') || '').includes('ndjson')
  const unexpected = texts.unexpectedResponse(response.status)
  let value
  try {
    value = isNdjson ? text.split('\n').filter(Boolean).map(parseJson) : parseJson(text)
  } catch {
    throw new ApiError('response_malformed', unexpected)
  }
  if (!response.ok) throw new ApiError(value.code || 'failed', value.message || unexpected, value.hint || '')
  return value
}

export const encode = encodeURIComponent

/** Return the API path of a service. */
export const servicePath = name => `services/${encode(name)}`

/**
 * Change some fields of this node's contribution and keep the others.
 * `changes` is an object, or a function that computes one from the current contribution.
 */
export async function updateContribution(changes) {
  const current = (await request('GET', 'status')).node.contribution
  const changed = typeof changes === 'function' ? changes(current) : changes
  return request('POST', 'contribute', { contribution: { ...current, ...changed } })
}
