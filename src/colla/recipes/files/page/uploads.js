// Uploads files and folders in parts, as unfinished_uploads.py describes. It replaces nothing without asking.
import {
  ask, count, find, getAddress, getName, getParent, isUnknown, join, make, makeParagraphs, nameAll, send,
} from './common.js'

// The gateway answers each part only when it is replicated, which must not take long on a slow uplink.
const PART_BYTES = 4 << 20
const PART_MS_MAX = 900_000
const FILES_AT_ONCE = 3
const RETRY_MS = 2000
const RETRIED_STATUSES = [0, 408, 429, 502, 503, 504]
const CHANGED = 'Somebody has saved or removed a file of this name meanwhile, so upload it again.'

const panel = find('uploads')
const [summary, bar, problems, button] = panel.children
const unfinished = new Set()  // The address of each upload whose parts the app holds.
let queue = Promise.resolve()
let run = null  // What has been chosen since the uploads last stood still.

// A screen reader announces each change.
const write = text => { if (summary.textContent !== text) summary.textContent = text }
const removeParts = address => fetch(address, { method: 'DELETE', keepalive: true }).catch(console.warn)

function showProgress() {
  bar.value = Math.min(99, Math.floor(100 * run.sentBytes / (run.totalBytes || 1)))
  const subject = run.files.length > 1 ? `${run.files.length} files` : run.files[0]?.name
  write(subject ? `Uploading ${subject}: ${bar.value}%` : 'Preparing the upload')
}

// Repeats a request until the app answers it, or the person stops the upload.
async function insist(method, address, options = {}) {
  for (;;) {
    run.stop.signal.throwIfAborted()
    try {
      const signal = AbortSignal.any([run.stop.signal, AbortSignal.timeout(PART_MS_MAX)])
      return await send(method, address, { ...options, signal })
    } catch (error) {
      run.stop.signal.throwIfAborted()
      if (!RETRIED_STATUSES.includes(error.status)) throw error
      write('The upload was interrupted, and will continue if you keep this page open.')
      await new Promise(resolve => setTimeout(resolve, RETRY_MS))
    }
  }
}

// Resolves to the entries of a folder by their names.
async function list(folder) {
  const { entries } = await (await insist('GET', `${getAddress(folder)}?ls`)).json()
  return new Map(entries.map(entry => [getName(entry.path), entry]))
}

// Returns the first of `a (2).txt`, `a (3).txt` and so on that is not among `names`, and adds it to them.
function takeFreeName(name, names, isFolder) {
  const [, stem, suffix = ''] = isFolder ? [name, name] : name.match(/^(.+?)(\.[^.]{1,8})?$/s)
  for (let number = 2; ; number++) {
    const candidate = `${stem} (${number})${suffix}`
    if (!names.has(candidate)) return names.add(candidate) && candidate
  }
}

// Adds a step for each of `items` to `steps`, a folder before its content. An item has a `name`, and a
// `file`, `children` or an `error`. A step also has its `path`, and as `old` the file that it would replace.
async function plan(folder, items, existing, steps) {
  const names = new Set([...existing.keys(), ...items.map(item => item.name)])
  const chosen = new Set()
  for (const item of items) {
    const isFolder = Boolean(item.children)
    const makePath = () => join(folder, takeFreeName(item.name, names, isFolder))
    const step = { ...item, path: join(folder, item.name), old: existing.get(item.name), makePath }
    if (chosen.has(item.name) || (step.old && step.old.is_folder !== isFolder)) {
      Object.assign(step, { path: makePath(), old: null })
    }
    chosen.add(item.name)
    steps.push(step)
    if (isFolder) await plan(step.path, item.children, step.old ? await list(step.path) : new Map(), steps)
  }
  return steps
}

// Asks about the names that are taken, and resolves to the steps that remain.
async function settleConflicts(steps) {
  const taken = steps.filter(step => step.file && step.old)
  if (!taken.length) return steps
  const largest = taken.reduce((a, b) => a.old.size_bytes >= b.old.size_bytes ? a : b)
  const { keeps_versions } = await insist('GET', `${getAddress(largest.path)}?versions`).then(
    response => response.json(), error => error.status === 404 ? {} : Promise.reject(error))
  if (keeps_versions === undefined) {  // Somebody has removed that file meanwhile.
    largest.old = null
    return settleConflicts(steps)
  }
  const texts = ['What you replace stays under Versions, for up to 30 days and while the trash has space.']
  if (!keeps_versions) texts[0] = `The trash has no space, so the old “${largest.name}” would be lost.`
  const names = taken.slice(0, 5).map(step => step.name).join(', ')
  if (taken.length > 1) texts.unshift(names + (taken.length > 5 ? ', …' : ''))
  const title = `${nameAll(taken.map(step => step.path))} ${taken.length > 1 ? 'exist' : 'exists'} already`
  const labels = [...steps.length > 1 ? ['Skip'] : [], 'Keep both', 'Replace']
  const choice = await ask(title, makeParagraphs(texts), labels, keeps_versions ? 'usual' : 'grave')
  if (choice === 'Keep both') taken.forEach(step => Object.assign(step, { path: step.makePath(), old: null }))
  if (choice !== 'Skip') return choice ? steps : []
  run.notes.push(`Skipped ${count(taken.length, 'file')}.`)
  return steps.filter(step => !(step.file && step.old))
}

function throwUnreadable() {
  throw new Error('Your device could not read it. It may have changed, so choose it again.')
}

async function sendFile({ file, path, old }) {
  const address = `${getAddress(path)}?upload=${crypto.getRandomValues(new Uint32Array(4)).join('-')}`
  const headers = old ? { 'If-Match': `"${old.etag}"` } : { 'If-None-Match': '*' }
  headers['X-OC-Mtime'] = Math.floor(file.lastModified / 1000)
  unfinished.add(address)
  try {
    for (let offset = 0, status = 0; status !== 201;) {
      // A request that reads the file itself would fail like one without a network.
      const body = await file.slice(offset, offset + PART_BYTES).arrayBuffer().catch(throwUnreadable)
      status = await insist('PUT', `${address}&size=${file.size}&offset=${offset}`, { headers, body }).then(
        response => response.status, error => error.status === 410 ? 410 : Promise.reject(error))
      const stepBytes = status === 410 ? -offset : body.byteLength
      offset += stepBytes
      run.sentBytes += stepBytes
      showProgress()
    }
  } catch (error) {
    await removeParts(address)
    throw error.status === 412 ? new Error(CHANGED) : error
  } finally {
    unfinished.delete(address)
  }
}

async function createFolder(step) {
  try {
    await insist('MKCOL', getAddress(step.path))
  } catch (error) {  // An attempt whose answer was lost may have created it.
    if (error.status !== 405) throw error
    await list(step.path).catch(() => Promise.reject(error))
  }
  run.folderCount++
}

function report(subject, error) {
  if (run.stop.signal.aborted) return
  const verdict = isUnknown(error) ? 'may not have been' : 'was not'
  problems.append(make('p', {}, `${subject} ${verdict} uploaded. ${error.message}`))
}

async function carryOut(steps) {
  const files = steps.filter(step => step.file)
  run.files = run.files.concat(files)
  for (const { file } of files) run.totalBytes += file.size
  showProgress()
  for (const step of steps) {
    const fail = error => report(`“${step.name}”`, error)
    if (step.error) fail(step.error)
    else if (step.children && !step.old) await createFolder(step).catch(fail)
  }
  const remaining = files.values()
  async function work() {
    for (const step of remaining) {
      if (run.stop.signal.aborted) return
      await sendFile(step).then(() => run.saved.push(step), error => report(`“${step.name}”`, error))
    }
  }
  await Promise.all(Array.from({ length: FILES_AT_ONCE }, work))
  const renamed = steps.filter(
    step => getName(step.path) !== step.name && (!step.file || run.saved.includes(step)))
  if (renamed.length === 1) run.notes.push(`“${renamed[0].name}” is stored as “${getName(renamed[0].path)}”.`)
  if (renamed.length > 1) run.notes.push(`${renamed.length} names were taken, and now end with a number.`)
}

function finish() {
  const { saved, files, folderCount, notes, stop } = run
  const total = (saved.length < files.length ? `${saved.length} of ` : '') + count(files.length, 'file')
  if (folderCount) notes.unshift(`Created ${count(folderCount, 'folder')}.`)
  if (saved.length) notes.unshift(`Uploaded ${total}.`)
  if (stop.signal.aborted) notes.push('You have stopped the upload. The folder shows what has arrived.')
  write(notes.join(' ') || (problems.children.length ? 'The upload has ended.' : 'Nothing was uploaded.'))
  bar.hidden = true
  button.textContent = 'OK'
  run = null
}

// Uploads `items`, which may be a promise, into `folder`. It resolves when they are done or have failed.
export function upload(folder, items, note = '') {
  if (!run) {
    const stop = new AbortController()
    run = { files: [], saved: [], notes: [], folderCount: 0, sentBytes: 0, totalBytes: 0, pending: 0, stop }
    problems.replaceChildren()
    button.textContent = 'Stop'
    panel.hidden = bar.hidden = false
    showProgress()
  }
  run.pending++
  return queue = queue.then(async () => {
    try {
      const steps = await settleConflicts(await plan(folder, await items, await list(folder), []))
      await carryOut(steps)
      if (note && steps.length) run.notes.push(note)
    } catch (error) {
      report('Your selection',
        error.status === 404 ? new Error('Somebody has moved or deleted the folder.') : error)
    }
    if (!--run.pending) finish()
  })
}

// Returns the items for the files of a chooser, in the folders that their paths name.
export function readChosen(files) {
  const folders = new Map([['', []]])
  function getChildren(path) {
    if (!folders.has(path)) {
      folders.set(path, [])
      getChildren(getParent(path)).push({ name: getName(path), children: folders.get(path) })
    }
    return folders.get(path)
  }
  for (const file of files) getChildren(getParent(file.webkitRelativePath)).push({ name: file.name, file })
  return folders.get('')
}

async function readEntry(entry) {
  const { name } = entry
  if (entry.isFile) return { name, file: await new Promise((...ends) => entry.file(...ends)) }
  const reader = entry.createReader()
  const children = []
  for (let batch; (batch = await new Promise((...ends) => reader.readEntries(...ends))).length;) {
    children.push(...await readEntries(batch))
  }
  return { name, children }
}
const readEntries = entries => Promise.all(entries.map(
  entry => readEntry(entry).catch(throwUnreadable).catch(error => ({ name: entry.name, error }))))

// Resolves to the items that were dropped. A file that another page has made has no entry.
export function readDropped(transfer) {
  const entries = [...transfer.items].filter(item => item.kind === 'file')
    .map(item => item.webkitGetAsEntry())
  return entries.every(Boolean) ? readEntries(entries) : readChosen(transfer.files)
}

button.onclick = () => {
  if (run) run.stop.abort()
  else panel.hidden = true
}
addEventListener('beforeunload', event => { if (run) event.preventDefault() })
addEventListener('pagehide', () => unfinished.forEach(removeParts))
