// The button that removes a member or a node, after it has shown what the removal affects.

import { request, session } from './api.js'
import { ErrorNotice, useAction, Warning } from './components.js'
import { focusFromTop, ItemList, LossConfirmation, LossList } from './losses.js'
import { texts } from './texts.js'
import { html, useLayoutEffect, useRef, useState } from './vendor/preact-htm.js'
import { describeFinding } from './warnings.js'

const labels = {
  remove: 'Remove',
  question: name => `Remove ${name} from the group permanently?`,
  removed: 'This removes:',
  toReview: 'These stay. Review them if you do not trust what you are removing:',
  whoHasIt: name => `Could somebody else have ${name}?`,
  nobody: 'No. It is broken or erased, so phones stay signed in.',
  somebody: 'Yes. It was lost, stolen or given away, so the phones that it added are signed out.',
  with_invited: 'Also remove the members whom it invited',
  takeOver: apps => `Take over ${apps.join(', ')}. Each stays stopped until you start it.`,
  keep: 'To keep single nodes, use the command line, which has the option --keep.',
}

/** `path` is the API path of the member or node. Only a node can be retired. */
export function RemovalButton({ path, name, mayRetire, refresh }) {
  // `option` is the query parameter that is turned on, if any. The two exclude each other. For a node, it is
  // undefined, and there is no plan, until the user has said whether somebody else could have the computer.
  const [shown, setShown] = useState()
  // An input follows the click at once. It goes back if the plan for its option cannot be loaded.
  const [requested, setRequested] = useState('')
  const [takesOver, setTakesOver] = useState(false)
  const focusTarget = useRef(null)
  const query = (...options) => options.filter(Boolean)
    .map((option, index) => `${index ? '&' : '?'}${option}=true`).join('')
  const [load, loading, loadError] = useAction(async option => {
    setRequested(option)
    const plan = await request('GET', `${path}/removal${query(option)}`)
    setShown(before => mayRetire && !before ? before : { option, plan })
  })
  const [remove, removing, error] = useAction(
    option => request('DELETE', path + query(option, takesOver && 'take_over')), refresh)
  useLayoutEffect(() => { if (shown !== undefined) focusFromTop(focusTarget.current) }, [Boolean(shown)])
  if (session.readOnly) return null
  const errors = html`<${ErrorNotice} error=${loadError || error} />`
  if (!shown) {
    return html`<button type="button" ref=${focusTarget} aria-label=${`${labels.remove} ${name}`}
      aria-disabled=${loading || removing}
      onClick=${() => mayRetire ? setShown({}) : load('')}>${labels.remove}</button>${errors}`
  }
  const { option, plan } = shown
  const chosen = loading ? requested : option
  const answer = (label, value, checked) => html`<label class="choice"><input type="radio" name=${path}
    checked=${checked} disabled=${loading && !checked} onChange=${() => load(value)} />${label}</label>`
  const count = (items, kind) => items.filter(item => item.kind === kind).length
  return html`<div class="confirm" role="group" aria-label=${labels.question(name)}>
    <b>${labels.question(name)}</b>
    ${mayRetire && html`<div class="removal-list" role="radiogroup" aria-label=${labels.whoHasIt(name)}>
      ${labels.whoHasIt(name)}
      ${answer(labels.nobody, 'retire', chosen === 'retire')}
      ${answer(labels.somebody, '', chosen !== undefined && chosen !== 'retire')}</div>`}
    ${plan && html`<${LossList} losses=${plan.losses} />
      ${plan.removed.length > 1 && html`<${ItemList} title=${labels.removed} items=${plan.removed} />`}
      <${ItemList} title=${labels.toReview} items=${plan.to_review} />
      ${plan.findings.map(finding => html`<${Warning} text=${describeFinding(finding)} />`)}
      <div class="removal-list">
        ${(option === 'with_invited' || count(plan.to_review, 'member') > 0) && html`<label class="choice">
          <input type="checkbox" checked=${chosen === 'with_invited'}
            onChange=${() => load(option ? '' : 'with_invited')} />${labels.with_invited}</label>`}
        ${plan.apps.length > 0 && html`<label class="choice"><input type="checkbox" checked=${takesOver}
          onChange=${event => setTakesOver(event.target.checked)} />${labels.takeOver(plan.apps)}</label>`}
        ${count(plan.removed, 'node') > 1 && html`<p class="muted">${labels.keep}</p>`}
      </div>
      <${LossConfirmation} losses=${plan.losses} label=${labels.remove} disabled=${loading}
        onConfirm=${() => { setShown(null); remove(option) }} />`}
    <button type="button" ref=${focusTarget} onClick=${() => setShown(null)}>${texts.cancel}</button>
  </div>${errors}`
}
