// The dialog that edits an event. event_forms.py describes the form that it reads and returns.
// Its times are wall-clock times, so it calculates in UTC, which has no daylight saving time.

export const VIEWER_ZONE = (Intl.DateTimeFormat().resolvedOptions().timeZone ?? 'UTC').replace('Etc/Unknown', 'UTC')
const DAY_MS = 86_400_000
const WEEKDAYS = ['MO', 'TU', 'WE', 'TH', 'FR', 'SA', 'SU']
const WEEKDAY_NAMES = ['Monday', 'Tuesday', 'Wednesday', 'Thursday', 'Friday', 'Saturday', 'Sunday']
const UNITS = { DAILY: 'day', WEEKLY: 'week', MONTHLY: 'month', YEARLY: 'year' }

// The fields that are combined as a whole when two people change an event, by their names in a message.
const FIELD_GROUPS = { title: ['title'], place: ['location'], notes: ['notes'], time: ['start', 'end'], repetition: ['repeat'] }
const MERGES_MAX = 3

// Someone else has changed the event. `current` has its `address` and `form`, or is null if it is gone.
export class StaleError extends Error {
  constructor(current) {
    super('Someone else has just changed this event, so your change was not saved.')
    this.current = current
  }
}

const dialog = document.querySelector('#editor')
const select = selector => dialog.querySelector(selector)
const inputs = select('form').elements
const toMs = (day, time = '00:00') => Date.parse(`${day}T${time}Z`)
const toText = ms => new Date(ms).toISOString().slice(0, 16)
const addDays = (day, days) => toText(toMs(day) + days * DAY_MS).slice(0, 10)
const getWeekday = day => (new Date(toMs(day)).getUTCDay() + 6) % 7
const isSame = (one, other) => JSON.stringify(one) === JSON.stringify(other)

const weekdayBoxes = WEEKDAY_NAMES.map(name => {
  const box = Object.assign(document.createElement('input'), { type: 'checkbox', ariaLabel: name })
  select('#weekdays').appendChild(document.createElement('label')).append(name.slice(0, 3), box)
  return box
})

// The open event: its original `form`, what the inputs first showed (`opened`), its `address`, and callbacks.
let session

// Returns the ways in which a monthly event can repeat from `day`, each as [key, label, BYDAY].
function listMonthDays(day) {
  const number = Number(day.slice(8))
  const week = Math.ceil(number / 7)
  const code = WEEKDAYS[getWeekday(day)]
  const name = WEEKDAY_NAMES[getWeekday(day)]
  const choices = [['day', number > 28 ? `Day ${number}, if the month has it` : `Day ${number}`, undefined]]
  if (week < 5) choices.push(['week', `The ${['first', 'second', 'third', 'fourth'][week - 1]} ${name}`, week + code])
  if (addDays(day, 7).slice(5, 7) !== day.slice(5, 7)) choices.push(['last', `The last ${name}`, `-1${code}`])
  return choices
}

function offerMonthDays(chosen) {
  const choices = listMonthDays(inputs.startDate.value)
  inputs.monthDay.replaceChildren(...choices.map(([key, label]) => new Option(label, key)))
  inputs.monthDay.value = choices.some(([key]) => key === chosen) ? chosen : choices.at(-1)[0]
}

const parseRule = rule => Object.fromEntries(rule.split(';').map(part => part.split('=')))

// Shows a rule in the inputs. A rule that they cannot express is kept as it is.
function showRepeat(repeat) {
  const day = inputs.startDate.value
  const { FREQ, INTERVAL, BYDAY, WKST, ...others } = parseRule(repeat?.rule ?? '')
  // Some clients spell out what the start already implies.
  if (FREQ === 'YEARLY' && Number(others.BYMONTH) === Number(day.slice(5, 7))) delete others.BYMONTH
  else if (FREQ === 'YEARLY' && others.BYMONTHDAY) others.BYMONTH ??= 'all'
  if (['MONTHLY', 'YEARLY'].includes(FREQ) && !BYDAY && Number(others.BYMONTHDAY) === Number(day.slice(8))) delete others.BYMONTHDAY
  const monthDay = listMonthDays(day).find(choice => choice[2] === BYDAY)
  const hasKnownDays = { DAILY: !BYDAY, WEEKLY: true, MONTHLY: monthDay, YEARLY: !BYDAY }[FREQ]
  const isCustom = Boolean(repeat) && !(hasKnownDays && !Object.keys(others).length && !(INTERVAL > 99))
  Object.assign(select('[value=custom]'), { hidden: !isCustom, disabled: !isCustom })
  inputs.frequency.value = isCustom ? 'custom' : (FREQ ?? '')
  inputs.interval.value = INTERVAL ?? 1
  const days = FREQ === 'WEEKLY' && BYDAY ? BYDAY.split(',') : [WEEKDAYS[getWeekday(day)]]
  weekdayBoxes.forEach((box, index) => (box.checked = days.includes(WEEKDAYS[index])))
  offerMonthDays(monthDay?.[0] ?? 'day')
  inputs.ending.value = ['until', 'count'].find(name => repeat?.[name]) ?? ''
  inputs.until.value = repeat?.until ?? ''
  inputs.count.value = repeat?.count ?? 10
}

function readRepeat() {
  const frequency = inputs.frequency.value
  if (!frequency) return null
  const original = session.form.repeat?.rule ?? ''
  const parts = { FREQ: frequency, WKST: parseRule(original).WKST }
  if (inputs.interval.value > 1) parts.INTERVAL = inputs.interval.valueAsNumber
  if (frequency === 'WEEKLY') parts.BYDAY = WEEKDAYS.filter((code, index) => weekdayBoxes[index].checked).join(',')
  if (frequency === 'MONTHLY') parts.BYDAY = listMonthDays(inputs.startDate.value)[inputs.monthDay.selectedIndex][2]
  const rule = Object.entries(parts).filter(([, value]) => value).map(part => part.join('=')).join(';')
  return {
    rule: frequency === 'custom' ? original : rule,
    until: inputs.ending.value === 'until' ? inputs.until.value : null,
    count: inputs.ending.value === 'count' ? inputs.count.valueAsNumber : null,
  }
}

function readForm() {
  const { summary, place, notes, allDay, startDate, startTime, endDate, endTime } = inputs
  return {
    title: summary.value.trim() || 'Event',
    location: place.value,
    notes: notes.value,
    start: allDay.checked ? startDate.value : `${startDate.value}T${startTime.value}`,
    end: allDay.checked ? addDays(endDate.value, 1) : `${endDate.value}T${endTime.value}`,
    repeat: readRepeat(),
  }
}

function readChangedFields() {
  const form = readForm()
  if (session.isNew) return form
  const changed = Object.fromEntries(Object.entries(form).filter(([name, value]) => !isSame(value, session.opened[name])))
  if (!changed.start && !changed.end) return changed
  // The stored rule may spell out the old day, so a series gets its rule again with its new times.
  return { ...changed, start: form.start, end: form.end, ...(form.repeat && { repeat: form.repeat }) }
}

// Shows only the inputs that apply. A hidden one is disabled, so that it cannot block saving.
function showInputs() {
  const show = (input, isShown, element = input) => (input.disabled = element.hidden = !isShown)
  const showRow = (input, isShown) => show(input, isShown, input.parentElement)
  const frequency = inputs.frequency.value
  const hasEnding = frequency in UNITS || Boolean(frequency && session.form.repeat.rule)
  const { zone } = session.form
  show(inputs.startTime, !inputs.allDay.checked)
  show(inputs.endTime, !inputs.allDay.checked)
  showRow(inputs.frequency, 'repeat' in session.form)
  showRow(inputs.interval, frequency in UNITS)
  showRow(inputs.monthDay, frequency === 'MONTHLY')
  showRow(inputs.ending, hasEnding)
  for (const name of ['until', 'count']) show(inputs[name], hasEnding && inputs.ending.value === name)
  select('#weekdays').hidden = frequency !== 'WEEKLY'
  select('#unit').textContent = UNITS[frequency] + (inputs.interval.value > 1 ? 's' : '')
  select('#zone').textContent = `These times are in the time zone ${zone}.`
  select('#zone').hidden = inputs.allDay.checked || !zone || zone === VIEWER_ZONE
}

// Moves the end and the days of the repetition along with the start.
function followStart() {
  const { startDate, startTime, endDate, endTime } = inputs
  const startMs = toMs(startDate.value, startTime.value)
  if (Number.isNaN(startMs)) return
  const endMs = toMs(endDate.value, endTime.value) + startMs - session.startMs
  if (!Number.isNaN(endMs)) [endDate.value, endTime.value] = toText(endMs).split('T')
  if (weekdayBoxes.filter(box => box.checked).length === 1 && !toText(session.startMs).startsWith(startDate.value)) {
    weekdayBoxes.forEach((box, index) => (box.checked = index === getWeekday(startDate.value)))
  }
  offerMonthDays(inputs.monthDay.value)
  session.startMs = startMs
}

function describeValue(group, form) {
  const isTimed = form.start.includes('T')
  const format = new Intl.DateTimeFormat([], { dateStyle: 'medium', timeStyle: isTimed ? 'short' : undefined, timeZone: 'UTC' })
  const parse = text => toMs(...text.split('T'))
  if (group === 'time') return format.formatRange(parse(form.start), parse(form.end) - (isTimed ? 0 : DAY_MS))
  if (group !== 'repetition') return `“${form[FIELD_GROUPS[group][0]]}”`
  if (!form.repeat) return 'never'
  const { rule, until, count } = form.repeat
  const { FREQ, INTERVAL, BYDAY } = parseRule(rule)
  const period = INTERVAL > 1 ? `every ${INTERVAL} ${UNITS[FREQ]}s` : (FREQ?.toLowerCase() ?? 'on single dates')
  const days = BYDAY?.replace(/[A-Z]{2}/g, code => ` ${WEEKDAY_NAMES[WEEKDAYS.indexOf(code)]}`)
  return [period, days && `(${days.trim()})`, until && `until ${until}`, count && `${count} times`].filter(Boolean).join(' ')
}

// Puts what was typed on top of someone else's version, as a three-way merge. Returns a question if both changed a field.
function mergeWith({ address, form }) {
  const base = session.opened
  const mine = readForm()
  const hasNewZone = form.zone !== session.form.zone
  showForm(form)
  const theirs = readForm()
  const differs = (one, other, group) => FIELD_GROUPS[group].some(name => !isSame(one[name], other[name]))
  const edited = Object.keys(FIELD_GROUPS).filter(group => differs(mine, base, group))
  const clashes = new Set(edited.filter(group => differs(theirs, base, group) && differs(theirs, mine, group)))
  // A rule names the days of its start, and a time means something else in another zone.
  const hasOtherDay = mine.start.slice(0, 10) !== theirs.start.slice(0, 10)
  if (edited.includes('repetition') && hasOtherDay && differs(theirs, base, 'time')) clashes.add('time')
  if (edited.includes('time') && (hasOtherDay || hasNewZone) && differs(theirs, base, 'repetition')) clashes.add('repetition')
  const kept = edited.flatMap(group => FIELD_GROUPS[group]).filter(name => name in form)
  showForm({ ...form, ...Object.fromEntries(kept.map(name => [name, mine[name]])) })
  Object.assign(session, { address, opened: theirs })
  if (!clashes.size) return ''
  const lines = [...clashes].map(group => `Their ${group}: ${describeValue(group, theirs)}`)
  return ['Someone else has just changed this too.', ...lines, 'Save keeps what you see here. Cancel keeps theirs.'].join('\n')
}

// Keeps what was typed when the event has changed meanwhile. Returns what to tell, or nothing if saving can go on.
function recover(change, current) {
  if (current) {
    const question = mergeWith(current)
    return change.deleted ? 'Someone else has just changed this event. Check it before you delete it.' : question
  }
  if (change.deleted) return session.address.recurrence_id ? 'Someone else has just deleted this date or moved its series.' : ''
  Object.assign(session, { isNew: true, address: session.createAddress() })
  inputs.delete.hidden = true
  return 'Someone else has just deleted this event or moved its series. Save adds it as a new event.'
}

async function saveAndMerge(submitted, change) {
  for (let merges = 0; ; merges++) {
    try {
      return await submitted.save(submitted.address, change)
    } catch (error) {
      if (!(error instanceof StaleError) || session !== submitted || !dialog.open || merges === MERGES_MAX) throw error
      const message = recover(change, error.current)
      if (message) throw new Error(message)
      if (change.deleted) return
      change = { fields: readChangedFields() }
      if (!Object.keys(change.fields).length) return
    }
  }
}

// The dialog stays open until the server has the change, so that a failure loses nothing that was typed.
async function submit(change) {
  const submitted = session
  if (submitted.isSaving) return
  submitted.isSaving = true
  try {
    await saveAndMerge(submitted, change)
    if (session === submitted) dialog.close()
  } catch (error) {
    if (session !== submitted || !dialog.open) return alert(error.message)
    Object.assign(select('[role=alert]'), { hidden: false, textContent: error.message }).scrollIntoView()
  } finally {
    submitted.isSaving = false
  }
}

function showForm(form) {
  const isAllDay = !form.start.includes('T')
  const lastDay = form.end > form.start && isAllDay ? addDays(form.end, -1) : form.start
  select('#heading').textContent = session.heading + (form.is_canceled ? ' (canceled)' : '')
  inputs.summary.value = form.title
  inputs.place.value = form.location
  inputs.notes.value = form.notes
  inputs.allDay.checked = isAllDay
  inputs.startDate.value = form.start.slice(0, 10)
  inputs.startTime.value = form.start.slice(11) || '12:00'
  inputs.endDate.value = isAllDay ? lastDay : form.end.slice(0, 10)
  inputs.endTime.value = form.end.slice(11) || '13:00'
  Object.assign(session, { form, startMs: toMs(inputs.startDate.value, inputs.startTime.value) })
  showRepeat(form.repeat)
  showInputs()
}

// Opens the dialog. `save` receives the `address`, and `{fields}` or `{deleted: true}`. It throws an error to show.
export function openEditor({ form, ...options }) {
  const { isNew } = options
  session = options
  select('[role=alert]').hidden = true
  inputs.delete.hidden = Boolean(isNew)
  showForm(form)
  session.opened = readForm()
  // A phone's keyboard would cover an event that someone only wants to read.
  inputs.summary.autofocus = Boolean(isNew)
  inputs.cancel.autofocus = !isNew
  dialog.showModal()
}

inputs.startDate.onchange = inputs.startTime.onchange = followStart
inputs.cancel.onclick = () => dialog.close()
inputs.delete.onclick = () => confirm(session.deleteQuestion) && submit({ deleted: true })
select('form').oninput = select('form').onchange = showInputs
select('form').onsubmit = event => {
  event.preventDefault()
  const fields = readChangedFields()
  if (Object.keys(fields).length) submit({ fields })
  else dialog.close()
}
