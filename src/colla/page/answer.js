// The field for the line that an invited person sends back when no way leads from their home to this one.

import { ask } from './api.js'
import { Card, Failure, useAction } from './parts.js'
import { texts } from './texts.js'
import { html } from './vendor/preact-htm.js'

const words = texts.answer

export function AnswerLine({ look }) {
  const [dial, busy, error, done] = useAction(async form => {
    const joined = await ask('POST', 'connect-back', { code: form.elements.line.value })
    form.reset()
    return joined
  }, look)
  return html`<${Card} title=${words.title} id="answer">
    <form onSubmit=${event => { event.preventDefault(); dial(event.target) }}>
      <label>${words.label}<input name="line" required autocomplete="off" placeholder="colla node connect …" /></label>
      <button disabled=${busy}>${words.connect}</button>
    </form>
    <${Failure} error=${error} />
    <p aria-live="polite">${busy ? words.dialling : done && words.joined(done.node)}</p>
  <//>`
}
