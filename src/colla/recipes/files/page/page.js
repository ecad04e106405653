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
    fd_warn1: 'Delete these for everyone?',
    fp_confirm: 'Move these here?',
    fp_ok: 'Moved',
    fd_ok: 'Deleted',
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
