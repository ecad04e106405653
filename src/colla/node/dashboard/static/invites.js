// Invites: creating and revoking them.

import { encode, request, requestQrCode } from './api.js'
import { Card, ConfirmButton, ErrorNotice, Field, handleSubmit, QrCode, useAction } from './components.js'
import { formatTime, texts } from './texts.js'
import { html, useEffect, useState } from './vendor/preact-htm.js'
import { Findings } from './warnings.js'

const labels = texts.invites

/** Return where this browser notes whom each invite is for, or null if it may store nothing. */
function openNotes() {
  try {
    localStorage.setItem('invite', 'x'.repeat(100))  // A full storage throws only on a write.
    localStorage.removeItem('invite')
    return localStorage
  } catch {
    return null
  }
}

const notes = openNotes()
const nameInvite = ({ id }) => labels.name(id, notes?.getItem(`invite-${id}`))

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
  const [create, busy, error, invite] = useAction(async form => {
    setCopied(false)
    const role = invitee === 'guest' ? 'guest' : 'member'
    const response = await request('POST', 'invites', { own_node: invitee === 'ownNode', role })
    const note = form.elements.note?.value.trim()
    if (note) {
      notes.setItem(`invite-${response.id}`, note)
      form.elements.note.value = ''
    }
    // Join tokens are case-insensitive, and upper case gives a smaller QR code (alphanumeric mode).
    const qr = await requestQrCode(response.join_token.toUpperCase())
    const command = response.install?.command || `echo ${response.join_token} | colla join`
    return { ...response, qr, command }
  }, refresh)
  const ended = invites.find(({ id, status }) => id === invite?.id && status !== 'open')
  // The members above the form can fill the window.
  useEffect(() => { if (isLinked || invite) document.getElementById('invite').scrollIntoView() }, [invite])
  const copy = async () => { await navigator.clipboard.writeText(invite.command); setCopied(true) }
  return html`<${Card} title=${labels.formTitle} id="invite">
    <form onSubmit=${handleSubmit(create)}>
      ${Object.entries(labels.invitees).map(([key, label]) => html`<label key=${key} class="choice">
        <input type="radio" name="invitee" checked=${invitee === key} onChange=${() => setInvitee(key)} />
        ${label}
      </label>`)}
      ${notes && html`<${Field} label=${labels.note} hint=${labels.noteHint} name="note" maxlength="40" />`}
      <button class="primary" disabled=${busy}>${labels.create}</button>
    </form>
    <${ErrorNotice} error=${error} />
    ${ended && (ended.status === 'used'
      ? html`<div class="notice good" role="status">${labels.used(ended.used_by)}</div>`
      : html`<div class="notice" role="status">${labels.ended(nameInvite(ended), ended.status)}</div>`)}
    ${invite && !ended && html`<div class="credential" role="status">
      <${QrCode} qr=${invite.qr} label=${labels.qrCode} />
      <div>
        <b>${nameInvite(invite)}. ${labels.created}</b>
        <code tabindex="0">${invite.command}</code>
        <button type="button" onClick=${copy}>${copied ? labels.copied : labels.copy}</button>
        <p class="muted">${invite.install?.command ? labels.installHint(invite.install) : labels.joinHint}</p>
        <p class="muted">${labels.expiry(formatTime(invite.expires_at_s))}</p>
      </div>
    </div>`}
    ${invite && !ended && html`<${Findings} ...${{ status, refresh }}
      findings=${[...invite.findings, ...invite.install?.findings || []]} />`}
  <//>`
}

function InviteList({ invites, refresh }) {
  const [revoke, busy, error] = useAction(id => request('DELETE', `invites/${encode(id)}`), refresh)
  return html`<${Card} title=${labels.listTitle}>
    <${ErrorNotice} error=${error} />
    <ul class="list divided">${invites.map(invite => html`<li key=${invite.id}>
      <span>
        ${invite.recovery ? labels.audience(invite) : nameInvite(invite)}
        ${!invite.recovery && html`<small>${labels.audience(invite)}</small>`}
        <small>${labels.summary(invite, formatTime(invite.expires_at_s))}</small>
      </span>
      ${invite.recovery && invite.mine ? html`<a class="button" href="#/recovery">${texts.views.recovery}</a>`
        : invite.recovery ? html`<${ConfirmButton} label=${texts.revoke} busy=${busy}
          question=${labels.confirmRevokeFile(invite.inviter)} onConfirm=${() => revoke(invite.id)} />`
        : html`<button type="button" disabled=${busy} aria-label=${`${texts.revoke}: ${nameInvite(invite)}`}
          onClick=${() => revoke(invite.id)}>${texts.revoke}</button>`}
    </li>`)}</ul>
  <//>`
}
