// Imports iCalendar files, and reports in a dialog what became of their events.

const create = (tag, properties) => Object.assign(document.createElement(tag), properties)
const count = (number, one, many = `${one}s`) => `${number.toLocaleString()} ${number === 1 ? one : many}`

function describeEntry({ title, day, reason }) {
  const date = new Date(day.replace(/(....)(..)(..)/, '$1-$2-$3T00:00'))
  const when = Number.isNaN(+date) ? '' : ` (${date.toLocaleDateString([], { dateStyle: 'medium' })})`
  return create('li', { textContent: `“${title}”${when}: ${reason}.` })
}

async function requestBatch(file, first) {
  const response = await fetch(`import?first=${first}`, { method: 'POST', body: file }).catch(() => null)
  if (response?.status === 409) throw new Error(await response.text())
  if (response?.status === 413) throw new Error('It is too large. Export a shorter period.')
  if (response?.headers.get('X-Colla-Error') === 'read_only') throw new Error('You can only read this calendar now.')
  const batch = response?.ok && (await response.json().catch(() => null))
  if (batch) return batch
  throw new Error('The calendar did not answer, so some events may be missing. Import the file again, which adds no event twice.')
}

// The server works for a few seconds on each request, so that no request times out and others can save meanwhile.
async function importFile(file, report) {
  const status = create('p', { role: 'status', textContent: 'Importing…' })
  report.append(create('h3', { textContent: file.name }), status)
  const outcomes = { added: [], incomplete: [], task: [], present: [], skipped: [] }
  let problem = ''
  try {
    for (let done = 0, total = 1; done < total;) {
      const batch = await requestBatch(file, done)
      for (const entry of batch.entries) outcomes[entry.outcome].push(entry)
      done += batch.entries.length
      total = batch.total
      status.textContent = `Importing… ${done.toLocaleString()} of ${total.toLocaleString()}`
      problem = batch.is_complete ? '' : 'The file is cut off, so events may be missing. Export it again.'
      if (!total) problem ||= 'The file has no events.'
    }
  } catch (error) {
    problem = error.message
  }
  const { added, incomplete, task, present, skipped } = outcomes
  const addedCount = added.length + incomplete.length
  status.textContent = [
    (addedCount || !problem) && `Added ${count(addedCount, 'event')}.`,
    task.length && `Added ${count(task.length, 'task or note', 'tasks or notes')}, which only a phone shows.`,
    present.length && `${count(present.length, 'was', 'were')} already in the calendar.`,
    problem,
  ].filter(Boolean).join(' ')
  for (const [heading, entries] of [['Skipped', skipped], ['Added without a detail', incomplete]]) {
    if (!entries.length) continue
    report.append(create('p', { textContent: `${heading}: ${count(entries.length, 'event')}` }), create('ul'))
    for (const entry of entries) report.lastChild.append(describeEntry(entry))
  }
}

// Returns the dialog when all files are done. It stays open until then.
export async function importFiles(files) {
  const dialog = create('dialog', { id: 'report', ariaLabel: 'Import', closedBy: 'none' })
  const report = create('div', { tabIndex: 0, role: 'group', ariaLabel: 'Result' })
  const close = create('button', { textContent: 'Close', disabled: true, onclick: () => dialog.close() })
  const warn = event => event.preventDefault()
  dialog.append(create('h2', { textContent: 'Import' }), report, close)
  dialog.onclose = () => dialog.remove()
  document.body.appendChild(dialog).showModal()
  addEventListener('beforeunload', warn)
  for (const file of files) await importFile(file, report)
  removeEventListener('beforeunload', warn)
  dialog.closedBy = 'closerequest'
  close.disabled = false
  if (!dialog.open) document.body.appendChild(dialog).showModal()
  close.focus()
  return dialog
}
