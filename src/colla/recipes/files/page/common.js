// What all parts of the page share: paths, requests and dialogs. page_requests.py describes the requests.
// A path is not encoded, and has no slash at either end.
const PROBLEMS = {
  401: 'You are signed out, so sign in again in another tab.',
  404: 'Somebody has already moved or deleted this.',
  507: 'There is not enough space, so delete something or ask the app’s owner for more.',
}
const NO_ANSWER = 'The app did not answer, so the result is unknown. Look again in a few minutes.'
const sizeFormat = new Intl.NumberFormat([], { maximumSignificantDigits: 3 })
export const timeFormat = new Intl.DateTimeFormat([], { dateStyle: 'medium', timeStyle: 'short' })

export const find = id => document.getElementById(id)
export const getName = path => path.slice(path.lastIndexOf('/') + 1)
export const getParent = path => path.slice(0, Math.max(0, path.lastIndexOf('/')))
export const join = (folder, name) => folder ? `${folder}/${name}` : name
export const nameFolder = folder => folder ? `All files › ${folder.replaceAll('/', ' › ')}` : 'All files'
export const count = (number, noun) => `${number} ${noun}${number === 1 ? '' : 's'}`
export const nameAll = paths => paths.length === 1 ? `“${getName(paths[0])}”` : `${paths.length} items`

// The app sends a byte that is not UTF-8 as a lone surrogate.
export const encode = text => text.replace(/([\udc80-\udcff])|[^/]/gu,
  (character, byte) => byte ? `%${(byte.charCodeAt() & 0xff).toString(16)}` : encodeURIComponent(character))
export const getAddress = path => `/${encode(path)}`
export const getFolderAddress = folder => folder ? `${getAddress(folder)}/` : '/'

export function formatSize(bytes) {
  const power = Math.min(3, Math.floor(Math.log10(bytes || 1) / 3))
  return `${sizeFormat.format(bytes / 1000 ** power)} ${['bytes', 'kB', 'MB', 'GB'][power]}`
}

// Resolves to a successful response. Otherwise the error has a sentence for the person, and a `status`,
// which is 0 without a response.
export async function send(method, address, options = {}) {
  let status = 0
  let sentence = NO_ANSWER
  try {
    const response = await fetch(address, { method, cache: 'no-store', ...options })
    if (response.ok) return response
    status = response.status
    // The gateway's own refusals may be pages.
    const isSentence = response.headers.get('Content-Type')?.startsWith('text/plain')
    if (status < 500) sentence = isSentence ? await response.text() : 'You are not allowed to do this.'
  } catch (error) {
    console.warn(error)
  }
  throw Object.assign(new Error(PROBLEMS[status] ?? sentence), { status })
}
export const isUnknown = ({ status }) => status === 0 || (status >= 500 && status !== 507)
export const load = async address => (await send('GET', address)).json()

// Runs `action` for each item although some fail, and resolves to a sentence for each failure.
export async function tryEach(items, getPath, action) {
  const failures = []
  for (const item of items) {
    await action(item).catch(error => failures.push(`“${getName(getPath(item))}”: ${error.message}`))
  }
  return failures
}

export function make(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties)
  for (const child of children.flat()) element.append(child)
  return element
}
export const makeButton = (label, onclick, more = {}) =>
  make('button', { type: 'button', onclick, ...more }, label)
export const makeParagraphs = texts => texts.map(text => make('p', {}, text))
export const isPlainClick = event => !(event.ctrlKey || event.metaKey || event.shiftKey)

function openDialog(className, title, ...children) {
  const dialog = make('dialog', { className, ariaLabel: title }, ...children)
  dialog.addEventListener('close', () => dialog.remove())
  document.body.append(dialog)
  dialog.showModal()
  return dialog
}

// Opens a large dialog, whose header has `controls` and two lines for messages.
export function openPanel(title, controls = [], className = '') {
  const heading = make('h2', {}, title)
  const summary = make('p', { role: 'status' })
  const problem = make('p', { role: 'alert' })
  const body = make('fieldset', {})
  const close = makeButton('Close', () => dialog.close())
  const header = make('header', {}, heading, close, controls, summary, problem)
  const dialog = openDialog(`panel ${className}`, title, header, body)
  return { dialog, heading, close, summary, problem, body }
}

// Resolves to the label that the person has chosen, or to ''. The last label is the usual one, and the `kind`
// of a loss is 'grave'.
export function ask(title, content, labels, kind = 'usual') {
  const cancel = makeButton('Cancel', () => dialog.close(),
    { autofocus: kind === 'grave', hidden: labels[0] === 'OK' })
  const buttons = labels.map(value => make('button', { value }, value))
  Object.assign(buttons.at(-1), { className: kind, autofocus: kind !== 'grave' })
  const text = make('div', {}, typeof content === 'string' ? make('p', {}, content) : content)
  const dialog = openDialog('question', title, make('h2', {}, title),
    make('form', { method: 'dialog' }, text, cancel, buttons))
  return new Promise(resolve => dialog.addEventListener('close', () => resolve(dialog.returnValue)))
}
