// Replaces the symbols on copyparty's controls with words. page.css hides the controls that are not named here.
// `ebi`, `L`, `goto`, `mp`, `mpl`, `msel`, `settheme`, `thegrid`, `up2k` and `widget` are copyparty's globals.
(() => {
  const LABELS = {
    opa_up: 'Upload', opa_mkd: 'New folder', gridsel: 'Select', wtico: 'Close',
    fren: 'Rename', fdel: 'Delete', fcut: 'Move', fpst: 'Move here', selall: 'All', seldl: 'Download',
  }
  for (const [id, label] of Object.entries(LABELS)) ebi(id).textContent = label
  for (const [id, label] of Object.entries({ bprev: 'Previous', bplay: 'Play or pause', bnext: 'Next' })) {
    ebi(id).ariaLabel = label
  }
  for (const control of document.querySelectorAll('#ops a, #gridsel, #widget a')) {
    control.role = 'button'
  }
  Object.assign(L, {
    danger: '',
    fc_ok: 'Open the new folder, and choose “Move here”.',
    fp_confirm: 'Move these here?',
    fp_ok: 'Moved',
    frb_apply: 'Rename',
    u_emtleak1: 'A file could not be read, so reload this page and choose it again.',
    u_emtleak2: '',
    u_emtleakc: '',
    u_emtleakf: '',
    u_nav_m: 'What do you want to upload?',  // Phones skip this question.
  })
  const folderName = ebi('op_mkdir').querySelector('[name=name]')
  folderName.placeholder = 'Name of the folder'
  folderName.required = true  // Otherwise the form would close while copyparty asks for a name.
  ebi('op_mkdir').querySelector('[type=submit]').value = 'Create'
  ebi('opa_up').setAttribute('ico', LABELS.opa_up)  // The button shows this again after an upload.
  ebi('opa_up').ariaLabel = LABELS.opa_up
  mpl.pb_mode = 'stop'  // Otherwise the player opens other folders to look for more songs.
  ebi('ops').append(ebi('gridsel'))
  settheme.go(matchMedia('(prefers-color-scheme: dark)').matches ? 0 : 1)

  function stopSelecting() {
    if (thegrid.sel) ebi('gridsel').click()
  }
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
  extend(ebi('op_mkdir').querySelector('form'), 'onsubmit', () => goto(''))
  extend(ebi('wtico'), 'onclick', () => mp.au?.pause())
  ebi('opa_up').onclick = event => {
    event.preventDefault()
    goto('up2k')
    ebi('u2btn').click()
  }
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

  const refusals = new Map()  // The HTTP status for each file that was given up.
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
    const status = refusals.get(failed[0])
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
      refusals.set(file, request.responseText.includes('[Errno 28]') ? 507 : request.status)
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

// Replaces copyparty's deletion with one that says whether the trash keeps the files, and shows the trash.
// `fileman`, `QS` and `uricom_dec` are copyparty's globals too. trash_requests.py describes the requests.
;(() => {
  const NO_ROOM_STATUSES = [409, 507]  // The second is from colla, which then admits only DELETE requests.
  const DAY_MS = 86_400_000
  const ROWS_PER_PAGE = 100
  const PROBLEMS = {
    401: 'You are signed out, so sign in again.',
    403: 'You are not allowed to do this. Try signing in again.',
    404: 'Somebody has already moved or deleted this.',
    507: 'There is not enough space, so delete something or ask the app’s owner for more.',
  }
  const getName = path => path.split('/').at(-1)
  const getFolder = path => ['All files', ...path.split('/').slice(0, -1)].join(' › ')
  const encodePath = path => path.split('/').map(encodeURIComponent).join('/')
  const nameAll = paths => paths.length === 1 ? `“${getName(paths[0])}”` : `${paths.length} items`
  const explain = error => PROBLEMS[error.status] ?? 'That did not finish, so try again in a few minutes.'

  function make(tag, properties, ...children) {
    const element = Object.assign(document.createElement(tag), properties)
    element.append(...children)
    return element
  }
  function formatSize(bytes) {
    const power = Math.min(3, Math.floor(Math.log10(bytes || 1) / 3))
    return `${Number((bytes / 1000 ** power).toPrecision(3))} ${['bytes', 'kB', 'MB', 'GB'][power]}`
  }
  async function send(method, address, paths) {
    const response = await fetch(address, { method, body: JSON.stringify(paths), cache: 'no-store' })
    if (response.ok) return response
    const isFull = (await response.text()).includes('[Errno 28]')
    throw Object.assign(new Error(response.statusText), { status: isFull ? 507 : response.status })
  }
  function openSheet(id, title, ...children) {
    const sheet = make('dialog', { id, className: 'sheet', ariaLabel: title }, ...children)
    sheet.onkeydown = event => event.stopPropagation()  // copyparty's shortcuts would act on the page behind.
    sheet.addEventListener('close', () => sheet.remove())
    document.body.append(sheet)
    sheet.showModal()
    return sheet
  }
  // Resolves to whether the person has chosen `action`. The `kind` of a loss is 'grave'.
  function ask(title, text, action, kind) {
    const cancel = make('button', { autofocus: kind === 'grave' }, 'Cancel')
    const accept = make('button', { value: 'yes', className: kind, autofocus: kind !== 'grave' }, action)
    const form = make('form', { method: 'dialog' }, cancel, accept)
    const sheet = openSheet('question', title, make('h2', {}, title), make('p', {}, text), form)
    return new Promise(resolve => sheet.addEventListener('close', () => resolve(sheet.returnValue === 'yes')))
  }

  async function moveToTrash(paths) {
    const { displaced } = await (await send('POST', '/?delete&dry', paths)).json()
    let text = 'The trash is shared. Anyone here can put files back for up to 30 days.'
    const oldest = displaced === 1 ? 'oldest item' : `${displaced} oldest items`
    if (displaced) text += ` To make room, the ${oldest} in the trash will be deleted for good.`
    if (!await ask(`Move ${nameAll(paths)} to the trash?`, text, 'Move to trash', 'usual')) return
    await send('POST', '/?delete', paths)
    return 'Moved to the trash'
  }
  async function deleteForGood(paths) {
    const text = 'The trash has no room for this, so you cannot put it back. It will be gone for everyone.'
    if (!await ask(`Delete ${nameAll(paths)} for good?`, text, 'Delete for good', 'grave')) return
    for (const path of paths) await send('DELETE', `${encodePath(path)}?permanent`)
    return 'Deleted for good'
  }
  fileman.delete = ebi('fdel').onclick = async event => {
    event?.preventDefault()
    const paths = msel.getsel().map(file => uricom_dec(file.vp))
    if (!paths.length) return
    try {
      const outcome = await moveToTrash(paths).catch(error => {
        if (NO_ROOM_STATUSES.includes(error.status)) return deleteForGood(paths)
        throw error
      })
      if (!outcome) return
      toast.ok(3, outcome)
    } catch (error) {
      toast.err(9, explain(error))
    }
    if (QS('#seldoc.sel')) thegrid.setvis(true)
    treectl.goto()
  }

  function showTrash() {
    let items = []
    let rowsMax = ROWS_PER_PAGE
    const summary = make('p', { role: 'status' })
    const problem = make('p', { role: 'alert' })
    const body = make('fieldset', {})
    const makeButton = (label, onclick, ariaLabel = label) => make('button', { onclick, ariaLabel }, label)
    const close = makeButton('Close', () => sheet.close())
    const header = make('header', {}, make('h2', {}, 'Trash'), close, summary, problem)
    const sheet = openSheet('trash', 'Trash', header, body)
    sheet.addEventListener('close', () => treectl.goto())

    // Runs an action that returns what to report, and then shows what the trash holds.
    async function run(action) {
      summary.textContent = ''
      problem.textContent = ''
      body.disabled = true
      const report = error => { problem.textContent = explain(error) }
      const outcome = await action().catch(report)
      await send('GET', '/?trash').then(response => response.json()).then(showItems, report)
      summary.textContent = outcome ?? ''
      body.disabled = false
    }
    async function putBack(item) {
      const { path } = await (await send('POST', `/?trash=${item.id}`)).json()
      const text = `“${getName(item.path)}” is back in ${getFolder(path)}.`
      if (getName(path) === getName(item.path)) return text
      return `${text} Its name was taken, so it is now “${getName(path)}”.`
    }
    async function putAllBack() {
      const text = 'Each returns to the folder that it came from, and replaces nothing.'
      if (!await ask(`Put back all ${items.length} items?`, text, 'Put back', 'usual')) return
      for (const item of items) await putBack(item)
      return `${items.length} items are back.`
    }
    async function remove(title, address) {
      if (!await ask(title, 'Nobody can put it back afterward.', 'Delete for good', 'grave')) return
      await send('DELETE', address)
      return 'Deleted for good.'
    }
    function makeRow(item) {
      const name = getName(item.path)
      const time = new Date(item.deleted_ms).toLocaleString([], { dateStyle: 'medium', timeStyle: 'short' })
      const size = `${item.is_folder ? 'Folder, ' : ''}${formatSize(item.size_bytes)}`
      const days = Math.max(1, Math.round((item.expires_ms - Date.now()) / DAY_MS))
      const removeItem = () => remove(`Delete “${name}” for good?`, `/?trash=${item.id}`)
      return make('li', {},
        make('div', {},
          make('b', {}, name),
          make('small', {}, `${size}, from ${getFolder(item.path)}`),
          make('small', {}, `Deleted ${item.user && `by ${item.user} `}on ${time}`),
          make('small', {}, `Stays for up to ${days} more ${days === 1 ? 'day' : 'days'}`)),
        makeButton('Put back', () => run(() => putBack(item)), `Put back ${name}`),
        makeButton('Delete', () => run(removeItem), `Delete ${name}`))
    }
    function showItems(listed) {
      items = listed
      const rule = 'Deleted files stay here for up to 30 days. The oldest go sooner when space is short.'
      body.replaceChildren(make('p', {}, rule))
      if (!items.length) return body.append(make('p', {}, make('b', {}, 'The trash is empty.')))
      // What somebody deletes after this listing stays in the trash.
      const empty = () => remove('Delete everything in the trash for good?', `/?trash=${items[0].id}&older`)
      if (items.length > 1) body.append(makeButton('Put back all', () => run(putAllBack)), ' ')
      body.append(makeButton('Empty trash', () => run(empty)))
      body.append(make('ul', {}, ...items.slice(0, rowsMax).map(makeRow)))
      if (items.length <= rowsMax) return
      body.append(makeButton('Show more', () => {
        rowsMax += ROWS_PER_PAGE
        showItems(items)
      }))
    }
    run(async () => {})
  }
  const opener = make('a', { id: 'open-trash', href: '#', role: 'button' }, 'Trash')
  opener.onclick = event => {
    event.preventDefault()
    showTrash()
  }
  ebi('gridsel').after(opener)
})()
