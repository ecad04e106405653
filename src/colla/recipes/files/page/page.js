// Replaces the symbols on copyparty's controls with words. page.css hides the controls that are not named here.
// `ebi`, `ev`, `L`, `goto`, `mp`, `mpl`, `msel`, `settheme`, `thegrid`, `up2k` and `widget` are copyparty's
// globals.
function stopSelecting() {
  if (thegrid.sel) ebi('gridsel').click()
}
(() => {
  const LABELS = {
    opa_up: 'Upload', opa_mkd: 'New folder', gridsel: 'Select', wtico: 'Close',
    fren: 'Rename', fdel: 'Delete', fcut: 'Move', fpst: 'Move here', selall: 'All', seldl: 'Download',
    xdoc: 'Close', dldoc: 'Download', editdoc: 'Edit',
  }
  for (const [id, label] of Object.entries(LABELS)) ebi(id).textContent = label
  for (const [id, label] of Object.entries({ bprev: 'Previous', bplay: 'Play or pause', bnext: 'Next' })) {
    ebi(id).ariaLabel = label
  }
  for (const control of document.querySelectorAll('#ops a, #gridsel, #widget a, #xdoc')) {
    control.role = 'button'
  }
  document.documentElement.lang = 'en'
  ebi('toast').role = 'status'
  addEventListener('keydown', event => {  // These buttons are links, which react only to Enter.
    if (event.key !== ' ' || !event.target.matches('a[role]')) return
    event.preventDefault()
    event.target.click()
  })
  Object.assign(L, {
    fc_ok: 'Open the new folder, and choose “Move here”.',
    u_emtleak1: 'A file could not be read, so reload this page and choose it again.',
    u_emtleak2: '',
    u_emtleakc: '',
    u_emtleakf: '',
    u_nav_m: 'What do you want to upload?',  // Phones skip this question.
  })
  ebi('opa_up').setAttribute('ico', LABELS.opa_up)  // The button shows this again after an upload.
  ebi('opa_up').ariaLabel = LABELS.opa_up
  mpl.pb_mode = 'stop'  // Otherwise the player opens other folders to look for more songs.
  ebi('ops').append(ebi('gridsel'))
  settheme.go(matchMedia('(prefers-color-scheme: dark)').matches ? 0 : 1)

  // copyparty's handlers stop their events, so a second listener would never run.
  function extend(element, handler, action) {
    const original = element[handler]
    element[handler] = event => {
      event.preventDefault()
      original.call(element, event)
      action()
    }
  }
  // While files are selected, a tap on a folder would not open it.
  extend(ebi('gridsel'), 'onclick', () => thegrid.sel || msel.evsel(null, false))
  extend(ebi('fcut'), 'onclick', stopSelecting)
  extend(ebi('wtico'), 'onclick', () => mp.au?.pause())
  ebi('opa_up').onclick = event => {
    event.preventDefault()
    goto('up2k')
    ebi('u2btn').click()
  }
  // Escape would switch to copyparty's table, which has no room on a phone.
  if (!thegrid.en) ebi('griden').click()
  ebi('griden').onclick = ev
  goto('')
  stopSelecting()
  widget.close()
})()

// Shows one progress bar and plain sentences in place of the uploader's table and messages.
// `toast`, `treectl`, `up2k_hooks` and `xhrchk` are copyparty's globals too.
function showUploads() {
  const REFRESH_MS = 250
  const RETRIED_STATUSES = [408, 429, 502, 503, 504]
  const { st: state, ui: table } = up2k
  const panel = document.createElement('div')
  panel.id = 'uploads'
  panel.hidden = true
  panel.innerHTML = `<p role="status"></p><progress max="100" aria-label="Upload"></progress>
    <p role="alert"></p><button>OK</button>`
  const [summary, bar, problem, button] = panel.children
  ebi('ops').append(panel)
  button.onclick = () => { panel.hidden = true }
  up2k.uc.ask_up = false

  const refusals = new Map()  // The HTTP status and text for each file that was given up.
  const leftovers = new Set()  // Those of them whose parts are still stored.
  let firstFile = 0
  let refreshTimer = null
  let interruptedAtBytes = null
  const getRow = file => table.tab[file.n]

  function removeParts(file) {
    const url = file.purl + encodeURIComponent(`.${file.name}.PARTIAL`)
    // If this fails, the app removes the parts later.
    return fetch(url, { method: 'DELETE', keepalive: true }).catch(console.warn)
  }
  function explain(failed) {
    const names = failed.length > 1 ? `${failed[0].name} and ${failed.length - 1} more` : failed[0].name
    const { status, text } = refusals.get(failed[0]) ?? {}
    if (status === 423) return `${names} could not be uploaded. ${text}`
    if (status === 507) return `There is not enough space for ${names}, so delete something or ask the app’s owner for more.`
    if (status === 401 || status === 403) return `You are signed out, so sign in again to upload ${names}.`
    return `${names} could not be uploaded, so please try again in a few minutes.`
  }
  function write(element, text) {
    if (element.textContent !== text) element.textContent = text  // A screen reader announces each change.
  }
  function showProgress(files) {
    const totalBytes = files.reduce((sum, file) => sum + file.size, 0)
    const sentBytes = files.reduce((sum, file) => sum + getRow(file).bd, 0)
    bar.value = Math.min(99, Math.floor(100 * sentBytes / (totalBytes || 1)))
    if (interruptedAtBytes === state.bytes.finished) {
      write(summary, 'The upload was interrupted, and will continue if you keep this page open.')
    } else {
      write(summary, `Uploading ${files.length > 1 ? `${files.length} files` : files[0].name}: ${bar.value}%`)
    }
  }
  function refresh() {
    for (const file of refusals.keys()) file.cooldown = 0  // Its pause before a retry would delay the others.
    for (const file of leftovers) {
      if (state.busy.upload.some(part => part.nfile === file.n)) continue
      leftovers.delete(file)
      removeParts(file).then(() => treectl.goto())
    }
    const files = state.files.slice(firstFile)
    // The uploader sets the second of two equal files aside as failed, and returns to it at the end.
    const hasFailed = file => getRow(file).in === 'ng' && (refusals.has(file) || !state.is_busy)
    const failed = files.filter(hasFailed)
    const others = files.filter(file => !hasFailed(file))
    const isUploading = others.some(file => getRow(file).in !== 'ok')
    if (isUploading) showProgress(others)
    else if (others.length === 1) write(summary, 'Uploaded 1 file.')
    else write(summary, others.length ? `Uploaded ${others.length} files.` : '')
    write(problem, failed.length ? explain(failed) : '')
    const isOver = !isUploading && !state.is_busy && !leftovers.size
    panel.hidden = false
    bar.hidden = !isUploading
    button.hidden = !isOver
    refreshTimer = isOver ? null : setTimeout(refresh, REFRESH_MS)
    if (isOver) {
      firstFile = state.files.length
      interruptedAtBytes = null
      state.seen = {}  // Otherwise the uploader ignores a file that is chosen again.
      for (const file of failed) file.want_recheck = false
    }
  }

  const addFile = table.addfile
  table.addfile = (...details) => {
    addFile(...details)
    refreshTimer ??= setTimeout(refresh)
  }
  // The uploader would retry every refusal forever, and the files behind it would wait.
  const checkResponse = xhrchk
  xhrchk = (request, prefix, notFoundText, level, file) => {
    if (!state.files.includes(file)) return checkResponse(request, prefix, notFoundText, level, file)
    const isUnknownPart = request.status === 400 && !request.is_js  // This follows a failover.
    if (isUnknownPart || RETRIED_STATUSES.includes(request.status)) {
      interruptedAtBytes = state.bytes.finished
    } else if (!file.done) {
      const text = request.responseText
      refusals.set(file, { status: text.includes('[Errno 28]') ? 507 : request.status, text })
      if (file.wark) leftovers.add(file)
      file.done = true
      table.move(file.n, 'ng')
    }
  }
  // The panel replaces some of the toasts. Only their texts and tags identify them, so page.css cannot.
  const showToast = toast.show
  toast.show = (kind, seconds, text, tag) => {
    showToast(kind, seconds, text, tag)  // Some callers look for an element in their toast.
    const isRetry = state.files.includes(tag)
    if (isRetry) interruptedAtBytes = state.bytes.finished
    const hiddenTexts = [up2k.uc.nagtxt, L.u_scan, L.u_cbusy, L.u_gotpot, L.u_actx].filter(Boolean)
    if (isRetry || tag === 'iwwt' || hiddenTexts.some(hidden => `${text}`.includes(hidden))) toast.hide()
  }
  addEventListener('pagehide', () => state.files.filter(file => file.wark && !file.done).forEach(removeParts))
}
if (up2k) showUploads()
else up2k_hooks.push(showUploads)

// Adds the list, the search, the versions and the trash, and replaces copyparty's dialogs that change files.
// `fileman`, `get_evpath`, `jwrite`, `noq_href`, `QS`, `rcm`, `uricom_dec` and `vsplit` are its globals too.
// page_requests.py describes the requests. A path here is not encoded, and does not start with a slash.
;(() => {
  const NO_SPACE_STATUSES = [409, 507]  // The second is from colla, which then admits only DELETE requests.
  const EXPLAINED_STATUSES = [412, 423]  // The response is a sentence for people.
  const DAY_MS = 86_400_000
  const TYPING_PAUSE_MS = 200
  const ROWS_PER_PAGE = 100
  const PROBLEMS = {
    401: 'You are signed out, so sign in again.',
    403: 'You are not allowed to do this. Try signing in again.',
    404: 'Somebody has already moved or deleted this.',
    405: 'That name is taken, so choose another.',
    507: 'There is not enough space, so delete something or ask the app’s owner for more.',
  }
  const VERSIONS_RULE = 'Earlier versions stay for up to 30 days, and go before deleted files when space is '
    + 'short. A version that you put back replaces nothing.'
  const getName = path => path.split('/').at(-1)
  const getParent = path => path.slice(0, path.lastIndexOf('/') + 1)
  const getFolder = path => ['All files', ...path.split('/').slice(0, -1)].join(' › ')
  const getAddress = path => `/${path.split('/').map(encodeURIComponent).join('/')}`
  const getPath = address => uricom_dec(address).slice(1)
  const getSelectedPaths = () => msel.getsel().map(file => getPath(file.vp))
  const getLinkedName = address => uricom_dec(vsplit(address.split('?')[0])[1])
  const nameAll = paths => paths.length === 1 ? `“${getName(paths[0])}”` : `${paths.length} items`
  const timeFormat = new Intl.DateTimeFormat([], { dateStyle: 'medium', timeStyle: 'short' })
  const sizeFormat = new Intl.NumberFormat([], { maximumSignificantDigits: 3 })

  function explain(error) {
    if (EXPLAINED_STATUSES.includes(error.status)) return error.message
    return PROBLEMS[error.status] ?? 'That did not finish, so try again in a few minutes.'
  }
  function make(tag, properties, ...children) {
    const element = Object.assign(document.createElement(tag), properties)
    element.append(...children)
    return element
  }
  function makeButton(label, onclick, ariaLabel = null) {
    return make('button', { type: 'button', onclick, ariaLabel }, label)
  }
  // Returns a button for one of copyparty's bars, whose buttons are links.
  function makeBarButton(id, label, action) {
    const onclick = event => {
      event.preventDefault()
      action()
    }
    return make('a', { id, href: '#', role: 'button', onclick }, label)
  }
  function formatSize(bytes) {
    const power = Math.min(3, Math.floor(Math.log10(bytes || 1) / 3))
    return `${sizeFormat.format(bytes / 1000 ** power)} ${['bytes', 'kB', 'MB', 'GB'][power]}`
  }
  async function send(method, address, body) {
    const response = await fetch(address, { method, body, cache: 'no-store' })
    if (response.ok) return response
    const text = await response.text()
    throw Object.assign(new Error(text), { status: text.includes('[Errno 28]') ? 507 : response.status })
  }
  const load = async address => (await send('GET', address)).json()

  function openSheet(className, title, ...children) {
    const sheet = make('dialog', { className: `sheet ${className}`, ariaLabel: title }, ...children)
    sheet.onkeydown = event => event.stopPropagation()  // copyparty's shortcuts would act on the page behind.
    sheet.addEventListener('close', () => sheet.remove())
    document.body.append(sheet)
    sheet.showModal()
    return sheet
  }
  // Opens a large sheet, whose header has `controls` and two lines for messages.
  function openPanel(title, ...controls) {
    const summary = make('p', { role: 'status' })
    const problem = make('p', { role: 'alert' })
    const body = make('fieldset', {})
    const close = makeButton('Close', () => sheet.close())
    const header = make('header', {}, make('h2', {}, title), close, ...controls, summary, problem)
    const sheet = openSheet('panel', title, header, body)
    return { sheet, close, summary, problem, body }
  }
  // Resolves to whether the person has chosen `action`. The `kind` of a loss is 'grave'.
  function ask(title, content, action, kind) {
    const cancel = makeButton('Cancel', () => sheet.close())
    cancel.autofocus = kind === 'grave'
    const accept = make('button', { value: 'yes', className: kind, autofocus: kind !== 'grave' }, action)
    const form = make('form', { method: 'dialog' }, make('p', {}, content), cancel, accept)
    const sheet = openSheet('question', title, make('h2', {}, title), form)
    return new Promise(resolve => sheet.addEventListener('close', () => resolve(sheet.returnValue === 'yes')))
  }
  // Resolves to a new name, or to null if the person cancels or changes nothing.
  async function askForName(title, label, action, name = '') {
    const field = make('input', { value: name, placeholder: label, ariaLabel: label, autofocus: true })
    Object.assign(field, { required: true, pattern: '[^\\/]*', title: 'A name cannot contain a slash.' })
    field.setSelectionRange(0, name.lastIndexOf('.') > 0 ? name.lastIndexOf('.') : name.length)
    if (!await ask(title, field, action, 'usual') || field.value.trim() === name) return null
    return field.value.trim()
  }
  // Returns a handler that runs `action`, which returns what to report, or nothing if no report is needed.
  const handleChange = (failure, action) => async event => {
    event?.preventDefault()
    try {
      const outcome = await action()
      if (!outcome) return
      toast.ok(3, outcome)
    } catch (error) {
      const text = make('p', {}, explain(error))
      const form = make('form', { method: 'dialog' }, text, make('button', { className: 'usual' }, 'OK'))
      openSheet('question', failure, make('h2', {}, failure), form)
    }
    if (QS('#seldoc.sel')) thegrid.setvis(true)
    treectl.goto()
  }

  async function moveToTrash(paths) {
    const request = JSON.stringify(paths.map(path => `/${path}`))
    const { displaced } = await (await send('POST', '/?delete&dry', request)).json()
    let text = 'The trash is shared. Anyone here can put files back for up to 30 days.'
    const oldest = displaced === 1 ? 'oldest item' : `${displaced} oldest items`
    if (displaced) {
      text += ` To free space, the ${oldest} in the trash will be deleted for good. Earlier versions go first.`
    }
    if (!await ask(`Move ${nameAll(paths)} to the trash?`, text, 'Move to trash', 'usual')) return
    await send('POST', '/?delete', request)
    return 'Moved to the trash'
  }
  async function deleteForGood(paths) {
    const text = 'The trash has no space for this, so you cannot put it back. It will be gone for everyone.'
    if (!await ask(`Delete ${nameAll(paths)} for good?`, text, 'Delete for good', 'grave')) return
    for (const path of paths) await send('DELETE', `${getAddress(path)}?permanent`)
    return 'Deleted for good'
  }
  fileman.delete = ebi('fdel').onclick = handleChange('Could not delete', () => {
    const paths = getSelectedPaths()
    if (!paths.length) return
    return moveToTrash(paths).catch(error => {
      if (NO_SPACE_STATUSES.includes(error.status)) return deleteForGood(paths)
      throw error
    })
  })
  fileman.rename = ebi('fren').onclick = handleChange('Could not rename', async () => {
    let outcome = null
    for (const path of getSelectedPaths()) {
      const name = await askForName(`Rename “${getName(path)}”`, 'New name', 'Rename', getName(path))
      if (!name) break
      await send('POST', `${getAddress(path)}?move=${getAddress(getParent(path) + name)}`)
      outcome = 'Renamed'
    }
    return outcome
  })
  fileman.paste = ebi('fpst').onclick = handleChange('Could not move', async () => {
    const paths = fileman.clip.map(getPath)
    if (!paths.length) return
    const folder = getPath(get_evpath())
    const text = `From ${getFolder(paths[0])} to ${getFolder(folder)}`
    if (!await ask(`Move ${nameAll(paths)} here?`, text, 'Move', 'usual')) return
    jwrite('fman_clip', [Date.now()])
    fileman.tx('')  // Every tab then reads that nothing is left to move.
    for (const path of paths) {
      const target = folder + getName(path)
      if (target !== path) await send('POST', `${getAddress(path)}?move=${getAddress(target)}`)
    }
    return 'Moved'
  })
  // The app refuses copyparty's copies and new files, which Ctrl+C and the context menu would offer.
  fileman.cpy = () => {}
  rcm.enabled = false
  ebi('opa_mkd').onclick = handleChange('Could not create the folder', async () => {
    const name = await askForName('New folder', 'Name of the folder', 'Create')
    if (!name) return
    const form = new FormData()
    form.append('act', 'mkdir')
    form.append('name', name)
    const response = await send('POST', get_evpath(), form)
    openFolder(`/${response.headers.get('X-New-Dir')}/`)
  })

  // Shows a folder, and passes the tile of its file `name` to `action`, unless that file is gone.
  function openFolder(address, name, action) {
    stopSelecting()
    thegrid.setvis(true)
    treectl.goto(address, true)
    if (!name) return
    treectl.nvis = Infinity  // Otherwise a large folder shows only its first files.
    treectl.ls_cb = () => {
      const tile = [...ebi('ggrid').children].find(tile => getLinkedName(noq_href(tile)) === name)
      if (!tile) return toast.warn(9, PROBLEMS[404])
      tile.scrollIntoView({ block: 'center' })
      tile.classList.add('found')
      tile.focus()
      action?.(tile)
    }
  }
  function showSearch() {
    const label = 'Search all folders by name'
    const field = make('input', { type: 'search', placeholder: label, ariaLabel: label, autofocus: true })
    const { sheet, summary, problem, body } = openPanel('Search', field)
    let typingTimer = null

    function makeLink(text, href, ...destination) {
      const onclick = event => {
        if (event.ctrlKey || event.metaKey || event.shiftKey) return  // The browser opens a new tab.
        event.preventDefault()
        sheet.close()
        openFolder(...destination)
      }
      return make('a', { href, onclick }, text)
    }
    function makeRow({ path, is_folder, size_bytes, modified_ms }) {
      const name = getName(path)
      const parent = getAddress(getParent(path))
      let link = makeLink(name, getAddress(path), parent, name, tile => tile.click())
      if (is_folder) link = makeLink(name, `${getAddress(path)}/`, `${getAddress(path)}/`)
      const size = is_folder ? 'Folder' : formatSize(size_bytes)
      return make('li', {}, make('div', {},
        make('b', {}, link),
        make('small', {}, 'In ', makeLink(getFolder(path), parent, parent, name)),
        make('small', {}, `${size}, changed on ${timeFormat.format(modified_ms)}`)))
    }
    function describe({ matches, has_more }) {
      if (has_more) return `These are the first ${matches.length} results. Add a word to find fewer.`
      if (!matches.length) return 'No file or folder has such a name.'
      return matches.length === 1 ? '1 result' : `${matches.length} results`
    }
    async function search(words) {
      let found = null
      let failure = ''
      try {
        if (words.trim()) found = await load(`/?search=${encodeURIComponent(words)}`)
      } catch (error) {
        failure = explain(error)
      }
      if (words !== field.value) return  // The response for the newer words may have come first.
      problem.textContent = failure
      summary.textContent = found ? describe(found) : ''
      body.replaceChildren(make('ul', {}, ...(found?.matches ?? []).map(makeRow)))
    }
    field.oninput = () => {
      clearTimeout(typingTimer)
      typingTimer = setTimeout(search, TYPING_PAUSE_MS, field.value)
    }
  }

  // Opens a panel with items of the trash. `draw` turns the response from `address` into its content.
  function showItems(title, address, draw) {
    const { sheet, close, summary, problem, body } = openPanel(title)
    sheet.addEventListener('close', () => treectl.goto())

    // Runs an action that returns what to report, and then shows what the trash holds.
    async function run(action) {
      summary.textContent = ''
      problem.textContent = ''
      close.focus({ preventScroll: true })  // The focused button is about to be replaced.
      body.disabled = true
      const report = error => { problem.textContent = explain(error) }
      const outcome = await action().catch(report)
      await load(address).then(response => body.replaceChildren(...draw(response, run)), report)
      summary.textContent = outcome ?? ''
      body.disabled = false
    }
    run(async () => {})
  }
  async function putBack(item) {
    const { path } = await (await send('POST', `/?trash=${item.id}`)).json()
    const text = `“${getName(item.path)}” is back in ${getFolder(path)}.`
    if (getName(path) === getName(item.path)) return text
    return `${text} Its name was taken, so it is now “${getName(path)}”.`
  }
  async function putAllBack(items) {
    const text = 'Each returns to the folder that it came from, and replaces nothing.'
    if (!await ask(`Put back all ${items.length} deleted items?`, text, 'Put back', 'usual')) return
    for (const item of items) await putBack(item)
    return `${items.length} items are back.`
  }
  async function remove(title, address, text = 'Nobody can put it back afterward.') {
    if (!await ask(title, text, 'Delete for good', 'grave')) return
    await send('DELETE', address)
    return 'Deleted for good.'
  }
  // Returns the row of an item. `title` and `place` tell it from the others in its list.
  function makeItemRow(item, title, place, run) {
    const size = `${item.is_folder ? 'Folder, ' : ''}${formatSize(item.size_bytes)}`
    const cause = `${item.is_replaced ? 'Replaced' : 'Deleted'} ${item.user && `by ${item.user} `}`
    const days = Math.max(1, Math.round((item.expires_ms - Date.now()) / DAY_MS))
    const href = `/?trash=${item.id}`
    const name = getName(item.path)
    const subject = item.is_replaced ? `this version of “${name}”` : `“${name}”`
    const download = make('a', { href, download: name, ariaLabel: `Download ${title}` }, 'Download')
    return make('li', {},
      make('div', {},
        make('b', {}, title),
        make('small', {}, size + place),
        make('small', {}, `${cause}on ${timeFormat.format(item.deleted_ms)}`),
        make('small', {}, `Stays for up to ${days} more ${days === 1 ? 'day' : 'days'}`)),
      item.is_folder ? '' : download,
      makeButton('Put back', () => run(() => putBack(item)), `Put back ${title}`),
      makeButton('Delete', () => run(() => remove(`Delete ${subject} for good?`, href)), `Delete ${title}`))
  }
  // Returns a list that grows on request, because there can be thousands. `view.rowsMax` outlasts the list.
  function makeList(items, makeRow, view) {
    const list = make('ul', {}, ...items.slice(0, view.rowsMax).map(makeRow))
    const more = makeButton('Show more', () => {
      const rows = items.slice(view.rowsMax, view.rowsMax + ROWS_PER_PAGE).map(makeRow)
      view.rowsMax += ROWS_PER_PAGE
      list.append(...rows)
      rows[0].querySelector('a, button').focus()
      more.hidden = items.length <= view.rowsMax
    })
    more.hidden = items.length <= view.rowsMax
    return make('div', {}, list, more)
  }
  function showTrash() {
    const deletedView = { rowsMax: ROWS_PER_PAGE }
    const replacedView = { rowsMax: ROWS_PER_PAGE }
    const versions = make('details', {})  // It stays open or closed when the trash changes.
    showItems('Trash', '/?trash', (items, run) => {
      const rule = 'Deleted files stay here for up to 30 days. The oldest go sooner when space is short.'
      const content = [make('p', {}, rule)]
      if (!items.length) return [...content, make('p', {}, make('b', {}, 'The trash is empty.'))]
      const deleted = items.filter(item => !item.is_replaced)
      const replaced = items.filter(item => item.is_replaced)
      const makeRow = item => makeItemRow(item, getName(item.path), `, from ${getFolder(item.path)}`, run)
      // What somebody deletes after this listing stays in the trash.
      const empty = () => remove('Delete everything in the trash for good?', `/?trash=${items[0].id}&older`,
        'Nobody can put deleted files or earlier versions back afterward.')
      const putAll = () => putAllBack(deleted)
      if (deleted.length > 1) content.push(makeButton('Put back all', () => run(putAll)), ' ')
      content.push(makeButton('Empty trash', () => run(empty)))
      versions.replaceChildren(
        make('summary', {}, `Earlier versions of files (${replaced.length})`),
        make('p', {}, VERSIONS_RULE),
        makeList(replaced, makeRow, replacedView))
      if (replaced.length) content.push(versions)
      return [...content, makeList(deleted, makeRow, deletedView)]
    })
  }
  function showVersions() {
    const [path] = getSelectedPaths()
    const view = { rowsMax: ROWS_PER_PAGE }
    showItems(`Versions of “${getName(path)}”`, `${getAddress(path)}?versions`, (response, run) => {
      const notes = response.locked_by.map(user => `${user} has locked this file in a network drive.`)
      if (!response.keeps_versions) {
        notes.push('The current version will not be kept when somebody saves over it, because the trash has '
          + 'no space for it. Download it first if you may need it.')
      }
      if (!response.versions.length) notes.push('This file has no earlier versions.')
      const makeRow = item => makeItemRow(item, `Version of ${timeFormat.format(item.modified_ms)}`, '', run)
      const paragraphs = notes.map(note => make('p', {}, make('b', {}, note)))
      return [...paragraphs, make('p', {}, VERSIONS_RULE), makeList(response.versions, makeRow, view)]
    })
  }
  const versionsButton = makeBarButton('open-versions', 'Versions', showVersions)
  ebi('fcut').after(versionsButton)
  ebi('gridsel').after(makeBarButton('open-trash', 'Trash', showTrash))

  // The list is copyparty's grid in another style, so that a file opens and is selected in the same way.
  function setView(view) {
    localStorage.view = view
    ebi('gfiles').className = view
    viewSwitch.textContent = view === 'list' ? 'Grid' : 'List'
    viewSwitch.ariaLabel = `Show as ${viewSwitch.textContent.toLowerCase()}`
  }
  const switchView = () => setView(ebi('gfiles').className === 'list' ? 'grid' : 'list')
  const viewSwitch = makeBarButton('switch-view', '', switchView)
  const searchButton = makeBarButton('open-search', 'Search', showSearch)
  ebi('path').before(make('nav', { id: 'views' }, searchButton, viewSwitch))
  setView(localStorage.view ?? 'grid')
  const columns = Object.entries({ href: 'Name', sz: 'Size', ts: 'Changed' }).map(([key, label]) => {
    const properties = { textContent: label, role: 'button', ariaLabel: `Sort by ${label.toLowerCase()}` }
    return Object.assign(QS(`#ghead [s=${key}]`), properties)
  })
  ebi('ggrid').before(make('div', { id: 'columns' }, ...columns))

  function addDetails(tiles) {
    const { dirs, files } = treectl.lsc
    const entries = new Map([...dirs, ...files].map(entry => [getLinkedName(entry.href), entry]))
    for (const tile of tiles) {
      const entry = entries.get(getLinkedName(noq_href(tile)))
      const size = entry.href.endsWith('/') ? '' : formatSize(entry.sz)
      tile.querySelector('img').alt = ''
      tile.append(make('small', {}, size), make('time', {}, timeFormat.format(entry.ts * 1000)))
    }
  }
  function updateTiles() {
    const tiles = [...ebi('ggrid').children]
    if (tiles.length && !tiles[0].querySelector('time')) addDetails(tiles)
    for (const tile of tiles) {
      tile.role = thegrid.sel ? 'checkbox' : null
      tile.ariaChecked = thegrid.sel ? tile.classList.contains('sel') : null
    }
    ebi('gridsel').ariaPressed = thegrid.sel
    const selected = tiles.filter(tile => tile.classList.contains('sel'))
    versionsButton.classList.toggle('en', selected.length === 1 && !selected[0].classList.contains('dir'))
  }
  const tileObserver = new MutationObserver(updateTiles)
  tileObserver.observe(ebi('ggrid'), { childList: true, subtree: true, attributeFilter: ['class'] })
  tileObserver.observe(ebi('gridsel'), { attributeFilter: ['class'] })
  updateTiles()
})()
