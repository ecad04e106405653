// The root certificate that a phone installs once, in order to reach the group over HTTPS at home.

import { request } from './api.js'
import { ActionButton, QrCode, usePoll } from './components.js'
import { texts } from './texts.js'
import { html } from './vendor/preact-htm.js'

const labels = texts.rootCertificate

async function loadRoot() {
  const { root } = await request('GET', 'root-certificate')
  return root && { ...root, qr: await request('POST', 'qr', { text: root.link }) }
}

/** The first of a phone's two codes. `root` is from `useRoot`. */
export const RootCode = ({ root, title }) => html`<div class="credential">
  <${QrCode} qr=${root.qr} label=${labels.qrCode} />
  <div>
    <b>${title}</b>
    <code tabindex="0">${root.link}</code>
    <p>${labels.compare}</p>
    <code tabindex="0" class="fingerprint">${root.fingerprint}</code>
    <p class="muted">${labels.name(root.name)}</p>
  </div>
</div>`

/** Return the group's root, which is false while it has none, and a function that loads it again. */
export function useRoot() {
  const [root, reload] = usePoll(loadRoot)
  return [!(root instanceof Error) && root, reload]
}

/** The group's root, folded away. `root` and `reload` are from `useRoot`. */
export function RootCertificate({ root, reload, mayReplace, refresh }) {
  if (!root) return null
  return html`<details class="other-link" id="root-certificate"><summary>${labels.summary}</summary>
    <${RootCode} root=${root} title=${labels.install} />
    <p class="muted">${labels.holders(root.key_holders)}</p>
    ${mayReplace && html`<div class="buttons">
      <${ActionButton} label=${labels.replace} question=${labels.confirmReplace} done=${labels.replaced}
        action=${() => request('POST', 'root-certificate')} refresh=${() => { reload(); return refresh() }} />
    </div>`}
  </details>`
}
