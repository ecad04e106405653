// Apps with their own login: ending the set-up, and the address to enter in their clients.

import { request, servicePath, session, updateContribution } from './api.js'
import { ActionButton, Card, Copyable, Loaded, usePoll, Warning } from './components.js'
import { RootCertificate, useRoot } from './root-certificate.js'
import { html } from './vendor/preact-htm.js'
import { describeFinding } from './warnings.js'

const labels = {
  title: 'Phone and desktop apps',
  field: 'It has its own login, which its phone and desktop apps use',
  setup: name => `First open ${name}, create your account, and turn off sign-ups. Until then, it is closed `
    + 'to these apps and to the public, so that no stranger becomes its administrator.',
  waiting: owner => `They work once ${owner} has finished the set-up.`,
  done: 'Set-up is done',
  confirmDone: ({ name, specification }) => `Does ${name} ask for your password now? Anyone `
    + `${specification.public ? 'on the Internet' : 'in your home networks'} will reach its login page.`,
  enter: clients => `The server address to enter in ${clients || 'its apps'}:`,
  atDomain: 'At its domain',
  atHome: nodes => `In the home network of ${nodes.join(', ')}`,
  unencrypted: 'At home, unencrypted',
  openHttp: 'Open an unencrypted address',
  confirmOpenHttp: 'Do this only for an app that ignores the certificate. Any Wi-Fi that its device joins '
    + 'can then take the password.',
  closeHttp: 'Close the unencrypted address',
  confirmCloseHttp: 'Phone and desktop apps that still use it stop working.',
  offerHere: 'Offer it from this computer',
  close: 'Close it to these apps',
  confirmClose: 'Phone and desktop apps without a token, and the public, lose access at once.',
  enable: 'It has its own login',
  confirmEnable: 'Its phone and desktop apps will need no token at home once you say that its set-up is '
    + 'done. Until then, it is not public.',
  disable: 'It has no login',
}
const POLL_MS = 5000

const ownLoginPath = service => `${servicePath(service.name)}/own-login`

const SetButton = ({ service, value, ...props }) => html`<${ActionButton} ...${props}
  action=${() => request('POST', ownLoginPath(service), { own_login: value })} />`

export const OwnLoginField = ({ isProposed }) => html`<label class="choice">
  <input type="checkbox" name="own_login" defaultChecked=${isProposed} />${labels.field}</label>`

/** The button that says that an app has its own login, if it can have one. */
export function EnableOwnLogin({ service, refresh }) {
  const { own_login, user_header, environment } = service.specification
  return own_login === 'no' && service.url && !user_header && environment !== 'static' && html`
    <${SetButton} value="setup" label=${labels.enable} question=${labels.confirmEnable}
      ...${{ service, refresh }} />`
}

/** The card of an app with its own login. The key discards what was loaded for the previous state. */
export function OwnLogin({ service, ...props }) {
  const state = service?.specification.own_login ?? 'no'
  return state !== 'no' && !session.readOnly && (service.can_use || service.can_modify)
    && html`<${OwnLoginCard} key=${state} ...${{ service, ...props }} />`
}

function OwnLoginCard({ service, status, refresh }) {
  const [loaded, reload] = usePoll(ownLoginPath(service), POLL_MS)
  // The setting stays `ready` while the app is closed because it runs on an old copy.
  const isReady = (loaded?.own_login ?? service.specification.own_login) === 'ready'
  const refreshAll = () => { reload(); return refresh() }
  const { contribution, gateway } = status.node
  const canOffer = !contribution.gateway && contribution.usually_on !== false && service.can_use
  const offer = () => updateContribution({ gateway: `lan:${gateway.split(':').at(-1)}` })
  const drawFinding = finding => finding.code === 'no_lan_gateway' && canOffer
    ? html`<${Warning} text=${finding.text}>
        <${ActionButton} label=${labels.offerHere} action=${offer} refresh=${reload} primary /><//>`
    : html`<${Warning}
        text=${finding.code === 'password_unencrypted' ? finding.text : describeFinding(finding)} />`
  const [http_address, httpLabel, httpQuestion] = loaded?.http_url
    ? ['closed', labels.closeHttp, labels.confirmCloseHttp]
    : ['open', labels.openHttp, labels.confirmOpenHttp]
  const httpButton = loaded?.own_login && html`<${ActionButton} label=${httpLabel} question=${httpQuestion}
    action=${() => request('POST', ownLoginPath(service), { http_address })} refresh=${refreshAll} />`
  const button = (value, label, question) =>
    html`<${SetButton} refresh=${refreshAll} ...${{ service, value, label, question }} />`
  return html`<${Card} title=${labels.title}>
    ${!isReady && html`
      <p>${service.can_modify ? labels.setup(service.name) : labels.waiting(service.owner)}</p>`}
    <${Loaded} value=${loaded}>${info => html`
      ${isReady && html`<${ClientAddresses} info=${info} />`}
      <div class="spaced">${info.findings.map(drawFinding)}</div>`}<//>
    ${service.can_modify && html`<div class="buttons">${isReady
      ? [button('setup', labels.close, labels.confirmClose), httpButton]
      : [button('ready', labels.done, labels.confirmDone(service)), button('no', labels.disable)]}</div>`}
  <//>`
}

function ClientAddresses({ info }) {
  const [root] = useRoot()
  const rows = info.https_urls.map(url => [labels.atDomain, url])
  const isAtHome = info.lan_gateways.length > 0 && info.lan_url
  if (isAtHome) rows.push([labels.atHome(info.lan_gateways), info.lan_url])
  if (info.http_url) rows.push([labels.unencrypted, info.http_url])
  return rows.length > 0 && html`<p>${labels.enter(info.clients)}</p>
    ${rows.map(([where, url]) => html`<p class="muted">${where}</p><${Copyable} text=${url} />`)}
    ${isAtHome && html`<${RootCertificate} root=${root} />`}`
}
