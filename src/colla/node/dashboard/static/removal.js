// The button that removes a member or a node, after it has shown what the removal affects.

import { request, session } from './api.js'
import { ErrorNotice, useAction, Warning } from './components.js'
import { texts } from './texts.js'
import { html, useLayoutEffect, useRef, useState } from './vendor/preact-htm.js'
import { describeFinding } from './warnings.js'

const labels = {
  remove: 'Remove',
  question: name => `Remove ${name} from the group permanently?`,
  removed: 'This removes:',
  toReview: 'These stay. Review them if you do not trust what you are removing:',
  retire: 'It was never in the wrong hands, so keep what it made',
  with_invited: 'Also remove the members whom it invited',
  keep: 'To keep single nodes, use the command line, which has the option --keep.',
}

const ItemList = ({ title, items }) => items.length > 0 && html`<div class="removal-list">${title}
  <ul>${items.map(({ text }) => html`<li>${text}</li>`)}</ul></div>`

/** `path` is the API path of the member or node. Only a node can be retired. */
export function RemovalButton({ path, name, mayRetire, refresh }) {
  // `option` is the query parameter that is turned on, if any. The two exclude each other.
  const [shown, setShown] = useState()
  // A checkbox follows the click at once. It goes back if the plan for its option cannot be loaded.
  const [requested, setRequested] = useState('')
  const focusTarget = useRef(null)
  const query = option => option ? `?${option}=true` : ''
  const [load, loading, loadError] = useAction(async option => {
    setRequested(option)
    setShown({ option, plan: await request('GET', `${path}/removal${query(option)}`) })
  })
  const [remove, removing, error] = useAction(option => request('DELETE', path + query(option)), refresh)
  useLayoutEffect(() => { if (shown !== undefined) focusTarget.current?.focus() }, [Boolean(shown)])
  if (session.readOnly) return null
  const errors = html`<${ErrorNotice} error=${loadError || error} />`
  if (!shown) {
    return html`<button type="button" ref=${focusTarget} aria-label=${`${labels.remove} ${name}`}
      aria-disabled=${loading || removing} onClick=${() => load('')}>${labels.remove}</button>${errors}`
  }
  const { option, plan } = shown
  const choice = key => html`<label class="choice"><input type="checkbox"
    checked=${(loading ? requested : option) === key}
    onChange=${() => load(option === key ? '' : key)} />${labels[key]}</label>`
  const count = (items, kind) => items.filter(item => item.kind === kind).length
  return html`<div class="confirm" role="group" aria-label=${labels.question(name)}>
    <b>${labels.question(name)}</b>
    <${ItemList} title=${labels.removed} items=${plan.removed} />
    <${ItemList} title=${labels.toReview} items=${plan.to_review} />
    ${plan.findings.map(finding => html`<${Warning} text=${describeFinding(finding)} />`)}
    <div class="removal-list">
      ${mayRetire && choice('retire')}
      ${(option === 'with_invited' || count(plan.to_review, 'member') > 0) && choice('with_invited')}
      ${count(plan.removed, 'node') > 1 && html`<p class="muted">${labels.keep}</p>`}
    </div>
    <button type="button" class="danger" disabled=${loading}
      onClick=${() => { setShown(null); remove(option) }}>${labels.remove}</button>
    <button type="button" ref=${focusTarget} onClick=${() => setShown(null)}>${texts.cancel}</button>
  </div>${errors}`
}
