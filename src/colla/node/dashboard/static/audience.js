// Sets who may use a service. If its volume must then move to fewer nodes, the owner confirms that first.

import { request, servicePath, session } from './api.js'
import { ErrorNotice, useAction } from './components.js'
import { texts } from './texts.js'
import { html } from './vendor/preact-htm.js'

const labels = texts.service

/**
 * Return `[save, busy, notice, result, reset]`. `save(audience)` sends the change, and `notice` shows its
 * error or the question that the node has asked.
 */
export function useAudienceChange(name, refresh) {
  const [save, busy, error, result, reset] = useAction(async (audience, grants = []) => {
    try {
      return await request('POST', `${servicePath(name)}/audience`, { audience, grants })
    } catch (refusal) {
      throw Object.assign(refusal, { audience })
    }
  }, refresh)
  const consent = labels.consents[error?.code]
  const notice = !consent ? html`<${ErrorNotice} error=${error} />` : html`
    <div class="notice warning" role="alert">
      <p>${error.message} ${error.code === 'one_copy' && labels.secondCopy}</p>
      <div class="buttons">
        ${error.code === 'one_copy' && html`<a class="button" href="#/recovery">${labels.saveRecovery}</a>`}
        <button type="button" class="danger"
          onClick=${() => save(error.audience, error.details.map(detail => detail.name))}>${consent}</button>
        <button type="button" onClick=${reset}>${texts.cancel}</button>
      </div>
    </div>`
  return [save, busy, notice, result, reset]
}

/** Repeats the audience of a service, so that its allowed nodes follow. */
export function FollowAudienceButton({ label, service, refresh }) {
  const [save, busy, notice] = useAudienceChange(service.name, refresh)
  if (session.readOnly) return null
  return html`<button type="button" aria-disabled=${busy} onClick=${() => save(service.audience)}>
    ${busy ? texts.working : label}</button>${notice}`
}
