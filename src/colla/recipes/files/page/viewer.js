// Shows photos and texts, plays music and video with the browser's players, and edits texts.
import {
  ask, getAddress, getName, isUnknown, make, makeButton, openPanel, send,
} from './common.js'

const KINDS = {
  photo: /\.(jpe?g|png|gif|webp|avif|hei[cf]|bmp|tiff?|svg)$/i,
  audio: /\.(mp3|m4[ab]|aac|og[ga]|opus|flac|wav)$/i,
  video: /\.(mp4|m4v|mov|webm|mkv|ogv)$/i,
  text: /\.(txt|md|[ct]sv|log|json|xml|html?|css|js|py|sh|ini|conf|cfg|toml|ya?ml|tex|srt|ics|vcf)$/i,
}
const TEXT_BYTES_MAX = 2_000_000
const SWIPE_PIXELS = 60
const BYTE_ORDER_MARK = '\ufeff'
const NOT_EDITABLE = 'This text is not in UTF-8, so some letters may look wrong, and saving it here '
  + 'would destroy them. Download it to edit it.'
const CONFLICT = 'Somebody else has saved this file since you opened it. Open it in another tab to see their '
  + 'changes. If you save again, your text replaces theirs.'
const UNCERTAIN_CONFLICT = 'The file has changed, perhaps through your own earlier attempt. Open it in '
  + 'another tab to check. If you save again, your text replaces it.'

// Returns how an entry is shown, or 'other' if that is left to the browser.
export function getKind({ path, is_folder, size_bytes }) {
  if (is_folder) return 'folder'
  const kind = Object.keys(KINDS).find(kind => KINDS[kind].test(path))
  return kind && (kind !== 'text' || size_bytes <= TEXT_BYTES_MAX) ? kind : 'other'
}
export const getThumbnail = (entry, size) => `${getAddress(entry.path)}?th=${size}&v=${entry.etag}`

// Returns the text of some bytes, and whether saving it would give the same bytes.
function decode(bytes) {
  try {
    const text = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(bytes)
    return { text, isExact: !text.includes('\0') }
  } catch {
    const guess = { '255,254': 'utf-16le', '254,255': 'utf-16be' }[bytes.slice(0, 2).join()] ?? 'windows-1252'
    return { text: new TextDecoder(guess).decode(bytes), isExact: false }
  }
}

// Gives an edited text the byte order mark and the line endings of the original, which a text area drops.
// One file can have several kinds: Excel ends its rows with CRLF, and the lines within a cell with LF.
function restoreFormat(edited, original) {
  const mark = original.startsWith(BYTE_ORDER_MARK) ? BYTE_ORDER_MARK : ''
  const old = original.slice(mark.length).split(/(?<=\n|\r(?!\n))/)
    .map(line => line.match(/^([^\r\n]*)(.*)$/s)).filter(match => match[2])
  const oldByText = Map.groupBy(old, match => match[1])
  const lines = edited.split('\n')
  const last = lines.pop()
  const getEnding = (line, number) =>
    (lines.length === old.length ? old[number] : oldByText.get(line)?.shift() ?? old.at(-1))?.[2] ?? '\n'
  return mark + lines.map((line, number) => line + getEnding(line, number)).join('') + last
}

function edit(path, text, etag, onClose) {
  const field = make('textarea', { ariaLabel: 'Text of the file', value: text.replace(/^\ufeff/, '') })
  const saveButton = makeButton('Save', save, { className: 'usual' })
  const { dialog, close, summary, problem, body } = openPanel(getName(path), [saveButton], 'full')
  let saved = field.value
  let mayHaveSaved = false  // Whether a save with the present `etag` has had no answer.
  const warn = event => { if (field.value !== saved) event.preventDefault() }

  async function save() {
    if (saveButton.ariaDisabled) return  // `disabled` would take the keyboard's focus away.
    const value = field.value
    summary.textContent = problem.textContent = ''
    saveButton.ariaDisabled = true
    try {
      const options = { body: restoreFormat(value, text), headers: { 'If-Match': etag } }
      etag = (await send('PUT', getAddress(path), options)).headers.get('ETag')
      saved = value
      mayHaveSaved = false
      if (field.value === saved) summary.textContent = 'Saved.'
    } catch (error) {
      mayHaveSaved ||= isUnknown(error)
      const verdict = mayHaveSaved ? 'may not be' : 'is not'
      const reason = error.status === 412 ? await send('HEAD', getAddress(path)).then(response => {
        etag = response.headers.get('ETag')
        const sentence = mayHaveSaved ? UNCERTAIN_CONFLICT : CONFLICT
        mayHaveSaved = false
        return sentence
      }, failure => failure.message) : error.message
      problem.textContent = `Your text ${verdict} saved, but it is still here. ${reason}`
    }
    saveButton.ariaDisabled = null
  }
  close.onclick = async () => {
    const question = ['Discard your changes?', 'You have not saved them.', ['Discard'], 'grave']
    if (field.value === saved || await ask(...question)) dialog.close()
  }
  dialog.setAttribute('closedby', 'none')
  dialog.oncancel = event => event.preventDefault()
  dialog.onkeydown = event => {
    if (event.key !== 'Escape') return
    event.preventDefault()
    close.click()
  }
  field.oninput = () => { summary.textContent = '' }
  addEventListener('beforeunload', warn)
  dialog.onclose = () => {
    removeEventListener('beforeunload', warn)
    onClose()
  }
  body.append(field)
}

function makePhoto(entry, fail, step) {
  const photo = make('img', { src: getAddress(entry.path), alt: getName(entry.path), draggable: false })
  photo.onerror = () => {  // The app can convert what the browser cannot read, such as HEIC.
    photo.onerror = fail
    photo.src = getThumbnail(entry, 'large')
  }
  photo.onpointerdown = start => {
    photo.onpointerup = ({ clientX }) => {
      const isSwipe = Math.abs(clientX - start.clientX) > SWIPE_PIXELS && visualViewport.scale < 1.1
      if (isSwipe) step(Math.sign(start.clientX - clientX))
    }
  }
  return photo
}

// Opens `first`, from which the person can step through the others of its kind among `entries`.
// `onShow` gets each entry that is shown. Returns the dialog.
export function view(first, entries, onShow) {
  const isAlbum = entry => ['photo', 'video'].includes(getKind(entry))
  const series = entries.filter(entry => isAlbum(first) ? isAlbum(entry) : getKind(entry) === getKind(first))
  const { dialog, heading, problem, body } = openPanel(getName(first.path), [], 'full')
  const previous = makeButton('Previous', () => step(-1))
  const next = makeButton('Next', () => step(1))
  const download = make('a', { download: '' }, 'Download')
  const editButton = makeButton('Edit', null, { className: 'change' })
  let index = series.indexOf(first)

  async function showText(entry, block) {
    const response = await send('GET', getAddress(entry.path))
    const { text, isExact } = decode(new Uint8Array(await response.arrayBuffer()))
    if (!block.isConnected) return
    block.textContent = text
    problem.textContent = isExact ? '' : NOT_EDITABLE
    editButton.hidden = !isExact
    editButton.onclick = () => edit(entry.path, text, response.headers.get('ETag'), () => step(0))
  }
  function step(distance) {
    const entry = series[index + distance]
    if (!entry || !dialog.open) return
    index += distance
    onShow(entry)
    heading.textContent = dialog.ariaLabel = getName(entry.path)
    problem.textContent = ''
    download.href = `${getAddress(entry.path)}?dl`
    previous.hidden = next.hidden = series.length === 1
    previous.disabled = index === 0
    next.disabled = index === series.length - 1
    editButton.hidden = true
    const kind = getKind(entry)
    const report = text => { if (shown.isConnected) problem.textContent = text }
    const fail = () => report('Your browser could not open this. Try again, or download it.')
    let shown
    if (kind === 'photo') shown = makePhoto(entry, fail, step)
    else if (kind === 'text') shown = make('pre', { tabIndex: 0 })
    else shown = make(kind,
      { src: getAddress(entry.path), controls: true, autoplay: true, playsInline: true, onerror: fail })
    if (kind === 'audio') shown.onended = () => step(1)
    body.replaceChildren(shown)
    if (kind === 'text') showText(entry, shown).catch(error => report(error.message))
  }
  dialog.append(make('nav', { ariaLabel: 'This file' }, previous, next, download, editButton))
  const onKey = ({ key, target }) => {  // A button that has become disabled leaves the focus on the body.
    const distance = { ArrowLeft: -1, ArrowRight: 1 }[key]
    if (distance && dialog.matches(':last-of-type') && !target.matches('audio, video, pre')) step(distance)
  }
  addEventListener('keydown', onKey)
  dialog.addEventListener('close', () => removeEventListener('keydown', onKey))
  step(0)
  return dialog
}
