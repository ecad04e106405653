// Fits copyparty's text editor to a phone and a keyboard, and says in plain words why a text was not saved.
// copyparty adds this to all pages but the folders. `ebi`, `esc`, `save_cb` and `toast` are its globals.
if (window.save_cb) {
  const PROBLEMS = {
    401: 'You are signed out, so sign in again in another tab.',
    403: 'You are not allowed to do this. Try signing in again in another tab.',
    507: 'There is not enough space, so delete something or ask the app’s owner for more.',
  }
  const CONFLICT = 'Somebody else has saved this file since you opened it. Open it in another tab to see '
    + 'their changes. If you save again, your text replaces theirs.'
  document.head.insertAdjacentHTML('beforeend', '<link rel="stylesheet" href="/.page/editor.css">')
  ebi('mt').ariaLabel = 'Text of the file'
  ebi('save').textContent = 'Save'
  ebi('save').role = 'button'
  ebi('toast').role = 'alert'
  // Tab would indent the line, so the keyboard could never leave the text.
  addEventListener('keydown', event => event.key === 'Tab' && event.stopPropagation(), true)

  function explain(response) {
    if (response.status === 200) return JSON.parse(response.responseText).ok ? null : CONFLICT
    if (response.status === 423) return response.responseText
    return PROBLEMS[response.status] ?? 'Try again in a few minutes.'
  }
  const finishSave = save_cb
  save_cb = function () {
    finishSave.call(this)  // After a conflict, this lets the next save replace the other text.
    const problem = explain(this)
    if (problem) toast.err(0, `Your text is not saved, but it is still here.\n\n${esc(problem)}`)
  }
}
