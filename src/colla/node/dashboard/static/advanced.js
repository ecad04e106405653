// The Advanced tab of a service: the panels that are rarely needed, each folded until it is opened.

import { ADVANCED_PANELS, listShown } from './panels.js'
import { Panel } from './tabs.js'
import { html, useLayoutEffect, useState } from './vendor/preact-htm.js'

export default function Advanced({ selected, ...props }) {
  return listShown(ADVANCED_PANELS, props.service).map(panel => html`
    <${FoldedPanel} key=${panel.id} ...${panel} isSelected=${panel.id === selected} props=${props} />`)
}

/** A folded panel makes no requests, and folding a terminal ends it. */
function FoldedPanel({ label, hint, file, isSelected, props }) {
  const [isOpen, setOpen] = useState(isSelected)
  useLayoutEffect(() => setOpen(isSelected), [isSelected])
  return html`<details class="fold" open=${isOpen} onToggle=${event => setOpen(event.target.open)}>
    <summary><b>${label}</b> <span>${hint}</span></summary>
    ${isOpen && html`<${Panel} ...${{ file, props }} />`}
  </details>`
}
