// Invites: creating and revoking them.

import { encode, request } from './api.js'
import { Card, ConfirmButton, ErrorNotice, handleSubmit, QrCode, useAction } from './components.js'
import { formatTime, texts } from './texts.js'
import { html, useEffect, useState } from './vendor/preact-htm.js'
import { Findings } from './warnings.js'

const labels = texts.invites

export function Invites({ invites, isLinked, status, refresh }) {
  const open = invites.filter(invite => invite.status === 'open')
  return html`<div class="row">
    <${InviteForm} ...${{ invites, isLinked, status, refresh }} />
    ${open.length > 0 && html`<${InviteList} invites=${open} refresh=${refresh} />`}
  </div>`
}

function InviteForm({ invites, isLinked, status, refresh }) {
  const [invitee, setInvitee] = useState('member')
  const [copied, setCopied] = useState(false)
  const [create, busy, error, invite] = useAction(async () => {
    setCopied(false)
    const role = invitee === 'guest' ? 'guest' : 'member'
    const response = await request('POST', 'invites', { own_node: invitee === 'ownNode', role })
    // Join tokens are case-insensitive, and upper case gives a smaller QR code (alphanumeric mode).
    const qr = await request('POST', 'qr', { text: response.join_token.toUpperCase() })
    const command = response.install?.command || `echo ${response.join_token} | colla join`
    return { ...response, qr, command }
  }, refresh)
  const used = invites.find(({ id, status }) => id === invite?.id && status === 'used')
  // The members above the form can fill the window.
  useEffect(() => { if (isLinked || invite) document.getElementById('invite').scrollIntoView() }, [invite])
  const copy = async () => { await navigator.clipboard.writeText(invite.command); setCopied(true) }
  return html`<${Card} title=${labels.formTitle} id="invite">
    <form onSubmit=${handleSubmit(create)}>
      ${Object.entries(labels.invitees).map(([key, label]) => html`<label key=${key} class="choice">
        <input type="radio" name="invitee" checked=${invitee === key} onChange=${() => setInvitee(key)} />
        ${label}
      </label>`)}
      <button class="primary" disabled=${busy}>${labels.create}</button>
    </form>
    <${ErrorNotice} error=${error} />
    ${used && html`<div class="notice good" role="status">${labels.used(used.used_by)}</div>`}
    ${invite && !used && html`<div class="credential" role="status">
      <${QrCode} qr=${invite.qr} label=${labels.qrCode} />
      <div>
        <b>${labels.created}</b>
        <code tabindex="0">${invite.command}</code>
        <button type="button" onClick=${copy}>${copied ? labels.copied : labels.copy}</button>
        <p class="muted">${invite.install?.command ? labels.installHint(invite.install) : labels.joinHint}</p>
        <p class="muted">${labels.expiry(formatTime(invite.expires_at_s))}</p>
      </div>
    </div>`}
    ${invite && !used && html`<${Findings} findings=${[...invite.findings, ...invite.install?.findings || []]}
      ...${{ status, refresh }} />`}
  <//>`
}

function InviteList({ invites, refresh }) {
  const [revoke, busy, error] = useAction(id => request('DELETE', `invites/${encode(id)}`), refresh)
  return html`<${Card} title=${labels.listTitle}>
    <${ErrorNotice} error=${error} />
    <ul class="list">${invites.map(invite => html`<li key=${invite.id}>
      <span>
        ${labels.audience(invite)}
        <small>${labels.summary(invite.inviter, formatTime(invite.expires_at_s))}</small>
      </span>
      ${invite.recovery && invite.mine ? html`<a class="button" href="#/recovery">${texts.views.recovery}</a>`
        : invite.recovery ? html`<${ConfirmButton} label=${texts.revoke} busy=${busy}
          question=${labels.confirmRevokeFile(invite.inviter)} onConfirm=${() => revoke(invite.id)} />`
        : html`<button type="button" disabled=${busy}
          onClick=${() => revoke(invite.id)}>${texts.revoke}</button>`}
    </li>`)}</ul>
  <//>`
}
