// Add: a folder or files dropped on the page become a service of the group.

import { ask, name } from './api.js'
import { Failure, useAction } from './parts.js'
import { Allowance, answers, Installed, like, Questions, Shelf } from './shelf.js'
import { sizeText, texts } from './texts.js'
import { html, useRef, useState } from './vendor/preact-htm.js'

const words = texts.add
const AT_ONCE = 4

/** All files below what was dropped: `{path, file}`. */
async function dropped(transfer) {
  const entries = [...transfer.items].map(item => item.webkitGetAsEntry?.()).filter(Boolean)
  const found = []
  const walk = async entry => {
    if (entry.isFile) {
      found.push({ path: entry.fullPath.replace(/^\//, ''), file: await new Promise((done, failed) => entry.file(done, failed)) })
      return
    }
    const reader = entry.createReader()
    // A reader gives some entries at a time, and none at the end.
    for (let some; (some = await new Promise((done, failed) => reader.readEntries(done, failed))).length;) {
      for (const one of some) await walk(one)
    }
  }
  for (const entry of entries) await walk(entry)
  return found
}

const chosen = input => [...input.files].map(file => ({ path: file.webkitRelativePath || file.name, file }))

/** What the node will call it, if nobody says otherwise: the folder, or the file that is alone. */
const called = files => {
  const tops = [...new Set(files.map(one => one.path.split('/')[0]))]
  const text = tops.length === 1 ? (files[0].path.includes('/') ? tops[0] : tops[0].replace(/\.[^.]*$/, '')) : 'files'
  return like(text)
}
const isCompose = files => files.some(one => /^([^/]+\/)?(docker-)?compose\.ya?ml$/.test(one.path)) || (files.length === 1 && /\.ya?ml$/.test(files[0].path))

/** The values that a Compose file lacks: the refusal has a line for each. */
const lacking = error => [...error.message.matchAll(/^- (\w+)(?:: (.*))?$/gm)].map(([, key, about]) => ({ name: key, description: about, required: true }))

async function send(files, tell) {
  const id = crypto.randomUUID()
  const total = files.reduce((sum, one) => sum + one.file.size + 1, 0)
  const waiting = [...files]
  let sent = 0
  const carry = async () => {
    for (let one; (one = waiting.shift());) {
      await ask('PUT', `uploads/${id}/${one.path.split('/').map(name).join('/')}`, one.file)
      sent += one.file.size + 1
      tell(Math.floor(100 * sent / total))
    }
  }
  await Promise.all(Array.from({ length: AT_ONCE }, carry))
  return id
}

export function Add({ status, look }) {
  const [files, take] = useState(null)
  const [title, call] = useState('')
  const [share, tell] = useState(null)
  const [over, hover] = useState(false)
  const [empty, lack] = useState(false)
  const [questions, need] = useState([])
  const folder = useRef(null), single = useRef(null)
  const [bring, busy, error, done, forget] = useAction(async (form, replace) => {
    tell(0)
    const id = await send(files, tell)
    return ask('POST', `uploads/${id}`, { name: title, replace, ...answers(form) }).catch(refused => {
      if (refused.code === 'values_missing') need([...questions, ...lacking(refused)])
      throw refused
    })
  }, look)
  const have = found => {
    lack(!found.length)
    if (!found.length) return
    take(found)
    call(called(found))
  }
  const drop = async event => {
    event.preventDefault()
    hover(false)
    have(await dropped(event.dataTransfer))
  }
  const again = () => { forget(); take(null); need([]) }
  if (done?.generated) return html`<${Installed} ...${{ done, status }} />`
  if (done && files) {
    const service = status.services.find(one => one.name === done.name)
    return html`<h1><em class="good">${words.done(done.name)}</em></h1>
      <p class="buttons"><a class="button first" href=${`#/service/${name(done.name)}`}>${words.look}</a>
        <button type="button" onClick=${again}>${words.more}</button></p>
      <p class="soft">${service && html`<a href=${service.url} target="_blank" rel="noopener">${service.url}</a>`}</p>`
  }
  return html`
    <h1><em>${words.title[0]}</em> ${words.title[1]}</h1>
    <${Failure} error=${error} />
    ${!files ? html`<div class=${`drop ${over ? 'over' : ''}`} onDragOver=${event => { event.preventDefault(); hover(true) }} onDragLeave=${() => hover(false)} onDrop=${drop}>
        <svg viewBox="0 0 48 48" aria-hidden="true"><path d="M24 8v22M14 21l10 10 10-10M8 38h32" /></svg>
        <p>${over ? words.let : empty ? words.empty : words.hint}</p>
        <div class="buttons"><button type="button" class="first" onClick=${() => folder.current.click()}>${words.folder}</button>
          <button type="button" onClick=${() => single.current.click()}>${words.file}</button></div>
        <input ref=${folder} type="file" webkitdirectory hidden onChange=${event => have(chosen(event.target))} />
        <input ref=${single} type="file" multiple hidden onChange=${event => have(chosen(event.target))} />
      </div><${Shelf} />`
      : html`<form class="card bring" onSubmit=${event => { event.preventDefault(); bring(event.target, false) }}>
        <p>${words.files(files.length, sizeText(files.reduce((sum, one) => sum + one.file.size, 0)))}</p>
        <label>${words.name}<input name="title" value=${title} required maxlength="63" disabled=${busy} onInput=${event => call(event.target.value)} /></label>
        <p class="soft">${words.nameHint} http://${like(title) || '…'}.localhost:${location.port}/</p>
        ${isCompose(files) && html`<${Questions} questions=${questions} /><${Allowance} />`}
        ${busy ? html`<p role="status">${share < 100 ? words.sending(share) : words.deploying}</p><progress max="100" value=${share < 100 ? share : undefined}></progress>`
          : html`<div class="buttons"><button class="first">${words.bring}</button>
            ${error?.code === 'name_taken' && html`<button type="button" onClick=${event => bring(event.target.form, true)}>${words.replace(like(title))}</button>`}
            <button type="button" onClick=${again}>${words.other}</button></div>`}
      </form>`}`
}
