// A row of tabs and the panel of the selected one. `panels.js` lists the tabs.

import { ApiError } from './api.js'
import { ErrorNotice, Loading } from './components.js'
import { listShown } from './panels.js'
import { texts } from './texts.js'
import { html, useEffect, useErrorBoundary, useState } from './vendor/preact-htm.js'

/** Show the tabs that apply, as links to `BASE/ID`, and the panel of the tab for the route `selected`. */
export function Tabs({ tabs, base, selected, label, ...props }) {
  const shown = listShown(tabs, props.service)
  const current = shown.find(tab => tab.id === selected || tab.parts?.includes(selected)) || shown[0]
  return html`
    <nav class="tabs" aria-label=${label}>${shown.map(tab => html`
      <a key=${tab.id} href=${tab.id ? `${base}/${tab.id}` : base}
        aria-current=${tab === current ? 'page' : undefined}>${tab.label}</a>`)}</nav>
    ${current && html`<${Panel} key=${current.id} file=${current.file} props=${{ ...props, selected }} />`}`
}

/** Load the module `file` and show its default export with `props`. */
export function Panel({ file, props }) {
  const [module, setModule] = useState(null)
  const [crash] = useErrorBoundary(error => console.error(error))
  useEffect(() => {
    import(file).then(setModule, error => {
      console.error(error)
      setModule(new ApiError('failed', texts.panelFailed, error.message))
    })
  }, [file])
  if (crash) return html`<${ErrorNotice} error=${{ message: texts.panelFailed, hint: crash.message }} />`
  if (module instanceof Error) return html`<${ErrorNotice} error=${module} />`
  return module ? html`<div class="panel"><${module.default} ...${props} /></div>` : html`<${Loading} />`
}
