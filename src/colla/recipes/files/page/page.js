// Replaces the symbols on copyparty's controls with words. page.css hides the controls that are not named here.
// `ebi`, `L`, `goto`, `mp`, `mpl`, `msel`, `settheme`, `thegrid`, `up2k` and `widget` are copyparty's globals.
(() => {
  const LABELS = {
    opa_up: 'Upload', opa_mkd: 'New folder', gridsel: 'Select', wtico: 'Close',
    fren: 'Rename', fdel: 'Delete', fcut: 'Move', fpst: 'Move here', selall: 'All', seldl: 'Download', selzip: 'Zip',
  }
  for (const [id, label] of Object.entries(LABELS)) ebi(id).textContent = label
  for (const [id, label] of Object.entries({ bprev: 'Previous', bplay: 'Play or pause', bnext: 'Next' })) {
    ebi(id).ariaLabel = label
  }
  for (const control of document.querySelectorAll('#ops a, #gridsel, #widget a')) {
    control.role = 'button'
    control.removeAttribute('tt')  // The tooltips describe hotkeys, and cover the page after a tap.
  }
  Object.assign(L, {
    danger: '',
    fc_ok: 'Open the new folder, and choose “Move here”.',
    fd_warn1: 'Delete these for everyone?',
    fp_confirm: 'Move these here?',
    fp_ok: 'Moved',
    fd_ok: 'Deleted',
    mk_noname: 'Type a name first.',
    frb_apply: 'Rename',
    u_nav_m: 'What do you want to upload?',  // Phones skip this question.
  })
  ebi('op_mkdir').querySelector('[name=name]').placeholder = 'Name of the folder'
  ebi('op_mkdir').querySelector('[type=submit]').value = 'Create'
  ebi('opa_up').setAttribute('ico', LABELS.opa_up)  // The button shows this again after an upload.
  mpl.pb_mode = 'stop'  // Otherwise the player opens other folders to look for more songs.
  ebi('ops').append(ebi('gridsel'))
  document.querySelector('meta[name=viewport]').content = 'width=device-width, initial-scale=1'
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
    up2k.uc.ask_up = false
    ebi('u2btn').click()
  }
  goto('')
  stopSelecting()
  widget.close()
})()
