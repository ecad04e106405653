// The Messages tab: the messages that this member has received and sent.

import { request } from './api.js'
import { ActionButton, Card, Field, Form, listOrEmpty, Loaded, usePoll } from './components.js'
import { formatTime, list } from './texts.js'
import { html, useRef, useState } from './vendor/preact-htm.js'

const labels = {
  subtitle: 'Messages are encrypted for their recipients, who get them when a computer of theirs is online.',
  list: 'Received and sent',
  empty: 'No messages yet.',
  received: ({ sender, to }) => to.length ? sender : `${sender} to everyone`,
  sent: ({ to }) => `You to ${list(to) || 'everyone'}`,
  receipt: ({ read_s, delivered_s }) => Object.keys(read_s).length ? `read by ${list(Object.keys(read_s))}`
    : Object.keys(delivered_s).length ? `delivered to ${list(Object.keys(delivered_s))}`
      : 'not delivered yet',
  unreadable: 'This message was sent before this node joined, so it cannot be decrypted here.',
  unread: 'new',
  markRead: 'Mark as read',
  reply: 'Reply',
  older: 'Show older messages',
  compose: 'New message',
  to: 'To',
  everyone: 'Everyone',
  text: 'Message',
  send: 'Send',
  done: 'The message was sent.',
}
const PAGE_SIZE = 30

/** Fetch all pages of received or sent messages. */
async function fetchMessages(sent) {
  const messages = []
  for (let page = { cursor: 0 }; !page.at_end;) {
    page = await request('GET', `messages?sent=${sent}&after=${page.cursor}`)
    messages.push(...page.messages.map(message => ({ ...message, sent })))
  }
  return messages
}

const fetchAll = async () =>
  (await Promise.all([false, true].map(fetchMessages))).flat().sort((a, b) => b.at_s - a.at_s)

export default function Messages() {
  const [response, refresh] = usePoll(fetchAll)
  const [members] = usePoll('members')
  const [shown, setShown] = useState(PAGE_SIZE)
  const composer = useRef(null)
  const original = useRef(null)
  const markRead = message => request('POST', 'messages/read', { messages: [message.id] })
  const reply = message => {
    const { elements } = composer.current.querySelector('form')
    original.current = message
    elements.to.value = message.sender
    elements.text.focus()
  }
  const send = async ({ to, text }) => {
    const answered = original.current?.sender === to ? original.current : null
    await request('POST', 'messages', { text, to: to ? [to] : [], to_all: !to, reply_to: answered?.id })
    original.current = null
    if (answered) await markRead(answered)
  }
  const renderMessage = message => html`<li key=${`${message.sent} ${message.id}`}>
    <div>
      <b>${(message.sent ? labels.sent : labels.received)(message)}</b>
      ${!message.sent && !message.read && html` <span class="tag new">${labels.unread}</span>`}
      <p class="message">${message.readable ? message.text : html`<i>${labels.unreadable}</i>`}</p>
      <small>${formatTime(message.at_s)}${message.sent && ` · ${labels.receipt(message)}`}</small>
    </div>
    ${!message.sent && html`<div class="buttons">
      ${!message.read && html`
        <${ActionButton} label=${labels.markRead} action=${() => markRead(message)} refresh=${refresh} />`}
      <button type="button" onClick=${() => reply(message)}>${labels.reply}</button>
    </div>`}
  </li>`
  const others = listOrEmpty(members).filter(member => !member.me).map(({ name }) => [name, name])
  return html`<p class="muted">${labels.subtitle}</p>
    <div class="row">
      <${Card} title=${labels.list}><${Loaded} value=${response}>${messages => !messages.length
        ? html`<p class="muted">${labels.empty}</p>` : html`
          <ul class="list divided">${messages.slice(0, shown).map(renderMessage)}</ul>
          ${messages.length > shown && html`<p>
            <button type="button" onClick=${() => setShown(shown + PAGE_SIZE)}>${labels.older}</button>
          </p>`}`}
      <//><//>
      <div ref=${composer}><${Card} title=${labels.compose}>
        <${Form} submit=${labels.send} action=${send} done=${labels.done} refresh=${refresh}>
          <${Field} label=${labels.to} name="to" options=${[['', labels.everyone], ...others]} />
          <${Field} label=${labels.text} name="text" rows="4" required />
        <//>
      <//></div>
    </div>`
}
