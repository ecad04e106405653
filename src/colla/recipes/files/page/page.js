// Shows the folder that the address names, and changes its entries. `?view=NAME` opens one of them on top.
import {
  ask, count, encode, find, formatSize, getAddress, getFolderAddress, getName, getParent, isPlainClick,
  isUnknown, join, load, make, makeParagraphs, nameAll, nameFolder, send, timeFormat, tryEach,
} from './common.js'
import { showDrive, showSearch, showTrash, showVersions } from './panels.js'
import { readChosen, readDropped, upload } from './uploads.js'
import { getKind, getThumbnail, view } from './viewer.js'

const NO_SPACE_STATUSES = [409, 507]  // The second is from colla, which then admits only DELETE requests.
const QUERY_CHARACTERS_MAX = 6000
const OUTCOME_MS = 5000
const MISSING = 'There is nothing at this address. It may be moved or deleted, so try Search or Trash.'
const NO_EMPTY_FOLDERS = 'Browsers leave out empty folders. To keep them, drag the folder to this page.'
const collator = new Intl.Collator([], { numeric: true })

let folder = null  // The path of the folder that is shown, or null if it could not be listed.
let entries = []
let tiles = new Map()  // By their paths.
let selected = new Set()
let isSelecting = false
let order = { key: 'path', sign: 1 }
let viewer = null
let latestLoad = null
let outcomeTimer = null

const getMoving = () => JSON.parse(sessionStorage.moving ?? '[]')
const getSelection = () => entries.filter(entry => selected.has(entry.path))
const getViewAddress = path => `${getFolderAddress(getParent(path))}?view=${encode(getName(path))}`

function makeLink(href, properties, ...children) {
  const onclick = event => {
    if (!isPlainClick(event)) return
    event.preventDefault()
    go(href)
  }
  return make('a', { href, onclick, ...properties }, ...children)
}

function makeTile(entry) {
  const { path } = entry
  const kind = getKind(entry)
  let picture = make('i', { className: kind, role: 'img', ariaLabel: entry.is_folder ? 'Folder' : 'File' })
  if (kind === 'photo') {
    const symbol = picture
    const src = /\.svg$/i.test(path) ? getAddress(path) : getThumbnail(entry, 'small')
    picture = make('img', { loading: 'lazy', src, alt: '', onerror: () => picture.replaceWith(symbol) })
  }
  const href = { folder: getFolderAddress(path), other: getAddress(path) }[kind] ?? getViewAddress(path)
  const onclick = event => {
    if (!isSelecting && (kind === 'other' || !isPlainClick(event))) return
    event.preventDefault()
    if (isSelecting) select(selected.symmetricDifference(new Set([path])))
    else if (kind === 'folder') go(href)
    else {
      history.pushState({ isOverFolder: true }, '', href)
      showViewer()
    }
  }
  const onkeydown = event => { if (event.key === ' ' && isSelecting) onclick(event) }
  return make('a', { href, onclick, onkeydown }, picture,
    make('span', { dir: 'auto' }, getName(path)),
    make('small', {}, entry.is_folder ? '' : formatSize(entry.size_bytes)),
    make('time', {}, timeFormat.format(entry.modified_ms)))
}

function select(paths) {
  selected = new Set([...paths].filter(path => isSelecting && tiles.has(path)))
  for (const [path, tile] of tiles) {
    tile.role = isSelecting ? 'checkbox' : null
    tile.ariaChecked = isSelecting ? selected.has(path) : null
  }
  find('select').ariaPressed = isSelecting
  find('actions').hidden = !selected.size
  find('rename').hidden = selected.size !== 1
  find('versions').hidden = selected.size !== 1 || getSelection()[0].is_folder
  const moving = getMoving()
  find('moving').hidden = !moving.length || isSelecting
  find('moving').firstElementChild.textContent = `Open the folder for ${nameAll(moving)}.`
}

function drawEntries() {
  const { key, sign } = order
  const compare = (a, b) => key === 'path' ? collator.compare(a.path, b.path) : a[key] - b[key]
  entries.sort((a, b) => b.is_folder - a.is_folder || sign * compare(a, b))
  const [focused] = [...tiles].find(([, tile]) => tile === document.activeElement) ?? []
  tiles = new Map(entries.map(entry => [entry.path, makeTile(entry)]))
  find('entries').replaceChildren()
  for (const tile of tiles.values()) find('entries').append(tile)
  tiles.get(focused)?.focus({ preventScroll: true })
  for (const column of find('columns').children) {
    column.dataset.arrow = column.value === key ? { 1: ' ↑', '-1': ' ↓' }[sign] : ''
  }
  select(selected)
}

// Loads the folder again, and resolves to whether it is still the one to show.
async function refresh() {
  const loading = latestLoad = load(`${location.pathname}?ls`).catch(error => ({ error }))
  const { path = null, entries: listed = [], error } = await loading
  if (loading !== latestLoad) return false
  isSelecting &&= path === folder
  folder = path
  entries = listed
  const names = folder ? folder.split('/') : []
  const links = names.map((name, index) =>
    makeLink(getFolderAddress(names.slice(0, index + 1).join('/')), { dir: 'auto' }, name))
  find('path').replaceChildren(makeLink('/', {}, 'All files'), ...links.flatMap(link => ['›', link]))
  document.title = names.at(-1) ?? 'Files'
  document.body.classList.toggle('missing', Boolean(error))
  let notice = entries.length ? '' : 'This folder is empty.'
  if (error) notice = error.status === 404 ? MISSING : `This folder could not be loaded. ${error.message}`
  find('notice').textContent = notice
  drawEntries()
  return true
}

// Opens or closes the viewer as the address says. The viewer has one entry in the history, so Back closes it.
function showViewer() {
  if (viewer) {
    viewer.onclose = null
    viewer.close()
    viewer = null
  }
  const name = new URLSearchParams(location.search).get('view')
  if (name === null || folder === null) return
  const entry = entries.find(entry => getName(entry.path).toWellFormed() === name)
  if (!entry || ['folder', 'other'].includes(getKind(entry))) return announce('This file is no longer here.')
  viewer = view(entry, entries, shown => history.replaceState(history.state, '', getViewAddress(shown.path)))
  viewer.onclose = () => {
    viewer = null
    if (history.state?.isOverFolder) return history.back()
    history.replaceState(null, '', location.pathname)
    refresh()
  }
}

async function show() {
  if (viewer) showViewer()
  if (await refresh() && !viewer) showViewer()
}

async function go(address) {
  history.pushState(null, '', address)
  isSelecting = false
  await show()
  scrollTo(0, 0)
}

async function reveal(parent, path, opens) {
  await go(getFolderAddress(parent))
  const tile = tiles.get(path)
  if (!tile) return path && announce('Somebody has just moved or deleted this.')
  tile.classList.add('found')
  tile.focus()
  if (opens) tile.click()
}

function announce(text) {
  find('outcome').textContent = text
  clearTimeout(outcomeTimer)
  outcomeTimer = setTimeout(() => { find('outcome').textContent = '' }, OUTCOME_MS)
}

// Makes a button run `action`, which resolves to what to report, or to nothing if no report is needed.
function handleChange(id, failure, action) {
  find(id).onclick = async () => {
    const outcome = await action(getSelection().map(entry => entry.path)).catch(error => {
      ask(isUnknown(error) ? 'No answer' : failure, error.message, ['OK'])
    })
    await refresh()
    if (outcome) announce(outcome)
  }
}

// Resolves to a new name, or to nothing if the person cancels or changes nothing.
async function askForName(title, label, action, name = '') {
  const field = make('input', { value: name, placeholder: label, ariaLabel: label, autofocus: true })
  const rule = 'A name cannot contain a slash, or only dots and spaces.'
  Object.assign(field, { dir: 'auto', required: true, pattern: '(?![. ]*$)[^\\/]*', title: rule })
  field.setSelectionRange(0, name.lastIndexOf('.') > 0 ? name.lastIndexOf('.') : name.length)
  if (await ask(title, field, [action]) && field.value.trim() !== name) return field.value.trim()
}

const move = (source, target) =>
  send('MOVE', `${getAddress(source)}?by_hand`,
    { headers: { Destination: getAddress(target), Overwrite: 'F' } })

// Runs `action` for all paths. Resolves to `done` if it has worked for all, and otherwise says for which not.
async function changeEach(paths, done, action) {
  if (paths.length === 1) return action(paths[0]).then(() => done)
  const failures = await tryEach(paths, path => path, action)
  if (!failures.length) return done
  ask(`${done}: ${paths.length - failures.length} of ${count(paths.length, 'item')}`,
    makeParagraphs(failures), ['OK'])
}

async function moveToTrash(paths) {
  const body = JSON.stringify(paths)
  const { displaced } = await (await send('POST', '/?delete&dry', { body })).json()
  let text = 'The trash is shared. Anyone here can put files back for up to 30 days.'
  const oldest = displaced === 1 ? 'oldest item' : `${displaced} oldest items`
  if (displaced) {
    text += ` To free space, the ${oldest} in the trash will be deleted for good. Earlier versions go first.`
  }
  if (!await ask(`Move ${nameAll(paths)} to the trash?`, text, ['Move to trash'])) return
  await send('POST', '/?delete', { body })
  return 'Moved to the trash'
}

async function deleteForGood(paths) {
  const text = 'The trash has no space for this, so you cannot put it back. It will be gone for everyone.'
  if (!await ask(`Delete ${nameAll(paths)} for good?`, text, ['Delete for good'], 'grave')) return
  return changeEach(paths, 'Deleted for good', path => send('DELETE', `${getAddress(path)}?permanent`))
}

handleChange('delete', 'Could not delete', paths => moveToTrash(paths).catch(
  error => NO_SPACE_STATUSES.includes(error.status) ? deleteForGood(paths) : Promise.reject(error)))

handleChange('rename', 'Could not rename', async ([path]) => {
  const name = await askForName(`Rename “${getName(path)}”`, 'New name', 'Rename', getName(path))
  if (name) return move(path, join(getParent(path), name)).then(() => 'Renamed')
})

handleChange('move-here', 'Could not move', async () => {
  const paths = getMoving()
  const target = folder
  if (getParent(paths[0]) === target) return 'Open another folder first.'
  const text = `From ${nameFolder(getParent(paths[0]))} to ${nameFolder(target)}`
  if (!await ask(`Move ${nameAll(paths)} here?`, text, ['Move'])) return
  sessionStorage.removeItem('moving')
  return changeEach(paths, 'Moved', path => move(path, join(target, getName(path))))
})

handleChange('new-folder', 'Could not create the folder', async () => {
  const name = await askForName('New folder', 'Name of the folder', 'Create')
  if (!name) return
  await send('MKCOL', getAddress(join(folder, name)))
  await go(getFolderAddress(join(folder, name)))
})

const save = href => make('a', { href, download: '' }).click()

function download() {
  const selection = getSelection()
  const [{ path, is_folder }] = selection
  if (selection.length === 1) return save(`${getAddress(path)}?${is_folder ? 'zip' : 'dl'}`)
  const queries = ['']  // An address has a limited length, so many names need several zips.
  for (const entry of selection.length < entries.length ? selection : []) {
    if (queries[0].length > QUERY_CHARACTERS_MAX) queries.unshift('')
    queries[0] += `&name=${encode(getName(entry.path))}`
  }
  for (const query of queries) save(`${getFolderAddress(folder)}?zip${query}`)
}

function setLayout(layout) {
  localStorage.view = layout
  document.body.classList.toggle('list', layout === 'list')
  find('layout').textContent = layout === 'list' ? 'Grid' : 'List'
  find('layout').ariaLabel = `Show as ${find('layout').textContent.toLowerCase()}`
}

function setSelecting(value) {
  isSelecting = value
  select([])
}

const BUTTONS = {
  'upload': () => find('file-chooser').click(),
  'upload-folder': () => find('folder-chooser').click(),
  'select': () => setSelecting(!isSelecting),
  'select-all': () => select(tiles.keys()),
  'trash': () => { showTrash().onclose = refresh },
  'versions': () => { showVersions(getSelection()[0].path).onclose = refresh },
  'search': () => showSearch(reveal),
  'layout': () => setLayout(localStorage.view === 'list' ? 'grid' : 'list'),
  'drive': showDrive,
  'download': download,
  'download-all': () => save(`${getFolderAddress(folder)}?zip`),
  'move': () => {
    sessionStorage.moving = JSON.stringify([...selected])
    setSelecting(false)
  },
  'stop-moving': () => {
    sessionStorage.removeItem('moving')
    setSelecting(false)
  },
}
for (const [id, onclick] of Object.entries(BUTTONS)) find(id).onclick = onclick
for (const column of find('columns').children) {
  column.onclick = () => {
    order = { key: column.value, sign: order.key === column.value ? -order.sign : 1 }
    drawEntries()
  }
}
for (const chooser of [find('file-chooser'), find('folder-chooser')]) {
  chooser.onchange = () => {
    upload(folder, readChosen(chooser.files), chooser.webkitdirectory ? NO_EMPTY_FOLDERS : '').then(refresh)
    chooser.value = ''  // The same file can then be chosen again.
  }
}

const mayDrop = event => event.dataTransfer.types.includes('Files') && folder !== null
  && !document.querySelector('.read-only, dialog')
let isDraggingTile = false  // A thumbnail counts as a file.
addEventListener('dragstart', () => { isDraggingTile = true })
addEventListener('dragend', () => { isDraggingTile = false })
for (const type of ['dragover', 'dragleave', 'drop']) {
  addEventListener(type, event => {
    if (isDraggingTile || !mayDrop(event)) return
    event.preventDefault()
    document.body.classList.toggle('dropping', type === 'dragover')
    if (type === 'drop') upload(folder, readDropped(event.dataTransfer)).then(refresh)
  })
}
addEventListener('popstate', show)
setLayout(localStorage.view ?? 'grid')
show()
