// The icon of an app: the one from its catalog, or else its initial on a color that depends on its name.

import { encode, request, servicePath } from './api.js'
import { html, useEffect, useRef, useState } from './vendor/preact-htm.js'

// Icons may be slow to fetch, and they share the browser's six connections with the rest of the dashboard.
const ICON_REQUESTS_MAX = 3
const HUES = [8, 32, 95, 150, 180, 205, 228, 262, 295, 335]

const icons = new Map()
const iconQueues = Array.from({ length: ICON_REQUESTS_MAX }, () => Promise.resolve())

/** Return a promise of the icon at an API path as a `data:` URL, or of '' if it is not available. */
function loadIcon(path) {
  if (!icons.has(path)) {
    const queue = icons.size % ICON_REQUESTS_MAX
    // A missing icon is no reason to disturb the user: the app's initial stays in its place.
    iconQueues[queue] = iconQueues[queue].then(() => request('GET', path)).catch(() => '')
    icons.set(path, iconQueues[queue])
  }
  return icons.get(path)
}

const chooseHue = name =>
  HUES[[...name].reduce((hash, letter) => (hash * 31 + letter.charCodeAt(0)) % 65521, 0) % HUES.length]

/** An icon, which is requested from `path` (if there is one) when it is first scrolled into view. */
function Icon({ name, path }) {
  const element = useRef(null)
  const [url, setUrl] = useState('')
  useEffect(() => {
    if (!path) return undefined
    const observer = new IntersectionObserver(entries => {
      if (entries.some(entry => entry.isIntersecting)) loadIcon(path).then(setUrl)
    }, { rootMargin: '300px' })
    observer.observe(element.current)
    return () => observer.disconnect()
  }, [path])
  return html`<span class="app-icon" aria-hidden="true" ref=${element} style=${{ '--hue': chooseHue(name) }}
    data-initial=${url ? undefined : name[0].toUpperCase()}>
    ${url && html`<img src=${url} alt="" onError=${() => setUrl('')} />`}
  </span>`
}

/** The icon of an app in the catalog. */
export const AppIcon = ({ app }) => html`<${Icon} name=${app.name}
  path=${(app.icon || app.needs?.logo_color) && `app-catalog/apps/${encode(app.name)}/icon`} />`

/** The icon of a service. The ID in the path keeps a later service of the same name from inheriting it. */
export const ServiceIcon = ({ service: { id, name, origins } }) =>
  html`<${Icon} name=${name} path=${origins.app && `${servicePath(name)}/icon?${id}`} />`
