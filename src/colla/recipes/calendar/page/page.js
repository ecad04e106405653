// Shows the events of calendar_page.py in DHTMLX Scheduler, and saves the changes that editor.js returns.

import { StaleError, VIEWER_ZONE, openEditor } from './editor.js'
import { importFiles } from './import.js'

const DAY_MS = 86_400_000
const REFRESH_MS = 60_000
const IS_NARROW = innerWidth < 640
const IS_READ_ONLY = document.documentElement.classList.contains('read-only')
const { config, templates, locale } = scheduler
const select = selector => document.querySelector(selector)
const create = (tag, properties) => Object.assign(document.createElement(tag), properties)
const escapeHtml = text => text.replace(/[&<>"']/g, character => `&#${character.charCodeAt(0)};`)
const formatDay = scheduler.date.date_to_str('%Y-%m-%d')
const formatTime = scheduler.date.date_to_str('%Y-%m-%dT%H:%i')
const parseTime = text => new Date(text.includes('T') ? text : `${text}T00:00`)
const isAllDay = event => !event.occurrence.start.includes('T')
const formatStart = event => event.start_date.toLocaleString([], { dateStyle: 'full', timeStyle: isAllDay(event) ? undefined : 'short' })
// The end of an all-day event is the midnight after its last day.
const formatPeriod = event => new Intl.DateTimeFormat([], { dateStyle: 'full', timeStyle: isAllDay(event) ? undefined : 'short' })
  .formatRange(parseTime(event.occurrence.start), Math.max(parseTime(event.occurrence.start), parseTime(event.occurrence.end) - (isAllDay(event) ? 1 : 0)))
const formatTitle = form => (form.is_canceled ? `Canceled: ${form.title}` : form.title)
// crypto.randomUUID needs HTTPS, which a phone at home does not have.
const createAddress = () => ({ uid: crypto.getRandomValues(new Uint32Array(4)).join('-') })
const listEventButtons = () => [...document.querySelectorAll('#calendar [data-event-id]')]
const viewButtons = document.querySelectorAll('nav [value]')

async function request(path, options) {
  const response = await fetch(path, options).catch(() => null)
  if (response?.ok) return response
  if (response?.headers.get('X-Colla-Error') === 'read_only') throw new Error('You can only read this calendar now.')
  if (response?.status === 409 && response.headers.get('Content-Type').includes('json')) throw new StaleError(await response.json())
  throw new Error(response?.status === 409 ? await response.text() : 'The calendar does not answer. Try again, or reload the page.')
}

// The scheduler lists no event that ends when its day begins, and draws one that ends at 00:00:01 until midnight.
function findShownEnd({ start, end }) {
  if (+parseTime(end) > +parseTime(start)) return parseTime(end)
  return start.includes('T') ? new Date(+parseTime(start) + 60_000) : scheduler.date.add(parseTime(start), 1, 'day')
}

// Returns the times of the whole event. The scheduler calls everything that passes midnight "All day".
function formatTimes(event, hasDays) {
  if (isAllDay(event)) return 'All day'
  const [start, end] = [event.occurrence.start, event.occurrence.end].map(parseTime)
  if (+start === +end) return templates.event_date(start)
  const needsDays = hasDays && formatDay(start) !== formatDay(new Date(end - 1))
  const day = end - start < 6 * DAY_MS ? { weekday: 'short' } : { month: 'short', day: 'numeric' }
  return [start, end].map(time => (needsDays ? `${time.toLocaleDateString([], day)} ` : '') + templates.event_date(time)).join(' – ')
}

function renderTitle({ occurrence: { form } }) {
  return form.is_canceled ? `Canceled: <s>${escapeHtml(form.title)}</s>` : escapeHtml(form.title)
}

let latestLoad = 0

async function load() {
  const number = ++latestLoad
  // The margin covers all-day events, which have no time zone.
  const { min_date, max_date } = scheduler.getState()
  const [start, end] = [+min_date - DAY_MS, +max_date + DAY_MS].map(one => new Date(one).toISOString())
  try {
    const events = await (await request(`events?${new URLSearchParams({ start, end, zone: VIEWER_ZONE })}`)).json()
    if (number !== latestLoad) return
    scheduler.clearAll()
    scheduler.parse(events.flatMap(stored => stored.occurrences.map(occurrence => ({
      text: formatTitle(occurrence.form),
      start_date: parseTime(occurrence.start),
      end_date: findShownEnd(occurrence),
      stored,
      occurrence,
    }))))
    select('footer').replaceChildren(...events.filter(stored => stored.problem).map(describeProblem))
  } catch (error) {
    if (number === latestLoad) select('footer').replaceChildren(create('p', { textContent: error.message }))
  }
}

async function save(address, change) {
  try {
    await request('events', { method: 'POST', body: JSON.stringify({ ...address, ...change, zone: VIEWER_ZONE }) })
  } finally {
    await load()
  }
}

async function exportEvents() {
  const href = URL.createObjectURL(await (await request('export')).blob())
  create('a', { href, download: `calendar-${formatDay(new Date())}.ics` }).click()
}

function describeProblem({ address, form, problem }) {
  const line = create('p', { textContent: `“${form.title}” is not shown, because ${problem}.` })
  const remove = () => confirm(`Delete “${form.title}”?`) && save(address, { deleted: true }).catch(error => alert(error.message))
  line.append(create('button', { textContent: 'Delete', ariaLabel: `Delete ${form.title}`, onclick: remove }))
  return line
}

function addEvent(day) {
  if (IS_READ_ONLY) return
  const start = new Date(day)
  if (scheduler.getState().mode !== 'week') start.setHours(12)
  start.setMinutes(0, 0, 0)
  const end = scheduler.date.add(start, 1, 'hour')
  const form = { title: '', location: '', notes: '', start: formatTime(start), end: formatTime(end), repeat: null }
  openEditor({ heading: 'New event', form, isNew: true, address: createAddress(), save })
}

function editEvent(shown) {
  const { stored, occurrence } = shown
  const edit = (heading, deleteQuestion, form, address) => openEditor({ heading, deleteQuestion, form, address, createAddress, save })
  if (!stored.form.repeat && !IS_READ_ONLY) return edit('Edit event', 'Delete this event?', stored.form, stored.address)
  const { form, recurrence_id } = occurrence
  select('#scope h2').textContent = formatTitle(form)
  select('#scope p').textContent = [formatPeriod(shown), form.location, form.notes].filter(Boolean).join('\n')
  select('#scope form').onsubmit = event => {
    event.preventDefault()
    select('#scope').close()
    const scope = event.submitter.value
    if (scope === 'series') edit('Edit the whole series', 'Delete all dates of this series?', stored.form, stored.address)
    if (scope === 'occurrence') edit('Edit this date', 'Delete this date?', form, { ...stored.address, recurrence_id })
  }
  select('#scope').showModal()
}

// The scheduler draws events as plain elements, which the keyboard cannot reach.
function turnEventsIntoButtons() {
  for (const element of listEventButtons()) {
    const shown = scheduler.getEvent(element.dataset.eventId)
    const { calendar, href } = shown.stored.address
    Object.assign(element, { role: 'button', tabIndex: 0, title: `${shown.text}, ${formatStart(shown)}` })
    Object.assign(element.dataset, { path: `${calendar}/${href}`, recurrenceId: shown.occurrence.recurrence_id })
  }
}

// The element outside the dialogs that had the focus last.
let focused

// Every load replaces the events' elements. The focus then goes to the same date of the same event, to
// another date of it, or else to the whole period.
function restoreFocus() {
  if (!focused || focused.isConnected || select('dialog[open]')) return
  const dates = listEventButtons().filter(element => element.dataset.path === focused.dataset.path)
  const same = dates.find(element => element.dataset.recurrenceId === focused.dataset.recurrenceId)
  const target = same ?? dates[0] ?? select('.dhx_cal_data')
  target.focus({ preventScroll: true })
}

function showPeriod() {
  select('#period').textContent = select('.dhx_cal_date').textContent
  for (const button of viewButtons) button.ariaPressed = button.value === scheduler.getState().mode
  load()
}

function movePeriod(steps) {
  const { date, mode } = scheduler.getState()
  const start = scheduler.date[`${mode}_start`](new Date(date))
  scheduler.setCurrentView(scheduler.date.add(start, steps, mode))
}

scheduler.plugins({ agenda_view: true, all_timed: true })
Object.assign(config, {
  // The page hides this header, whose controls take no focus, and copies its date.
  header: ['month', 'date'],
  // These attributes are invalid on elements without a role.
  wai_aria_attributes: false,
  hour_date: new Intl.DateTimeFormat([], { hour: 'numeric' }).resolvedOptions().hour12 ? '%g:%i %a' : '%H:%i',
  scroll_hour: 7,
  week_date: '%D',
  // One click opens the editor, as on a phone, and no slip of a finger moves an event.
  dblclick_create: false,
  drag_create: false,
  drag_move: false,
  drag_resize: false,
})
// An empty list shows the label of its tab.
Object.assign(locale.labels, { agenda_tab: 'No events' })
// The scheduler inserts the result of each template as HTML.
for (const name of ['event_text', 'agenda_text']) templates[name] = (start, end, event) => renderTitle(event)
// A bar over several days has no time of its own, and would look like an all-day event.
templates.event_bar_text = (start, end, event) => (event._timed || isAllDay(event) ? '' : `${formatTimes(event)} `) + renderTitle(event)
templates.event_header = (start, end, event) => formatTimes(event)
templates.event_class = (start, end, event) => (event.occurrence.form.is_canceled ? 'canceled' : '')
templates.agenda_time = (start, end, event) => formatTimes(event, true)
templates.month_date_class = day => (formatDay(day) === formatDay(new Date()) ? 'today' : '')
templates.event_bar_date = (start, end, event) => (isAllDay(event) || IS_NARROW || !event._timed ? '' : `${templates.event_date(start)} `)

scheduler.attachEvent('onViewChange', showPeriod)
scheduler.attachEvent('onEmptyClick', (day, click) => day && click.target.closest('.dhx_cal_data') && addEvent(day))
scheduler.attachEvent('onClick', id => {
  editEvent(scheduler.getEvent(id))
  return false
})
scheduler.attachEvent('onDblClick', () => false)
scheduler.attachEvent('onBeforeLightbox', () => false)

// A phone turns dark in the evening while the page is open.
const darkScheme = matchMedia('(prefers-color-scheme: dark)')
darkScheme.onchange = () => scheduler.setSkin(darkScheme.matches ? 'dark' : 'terrace')
darkScheme.onchange()
scheduler.init('calendar', new Date(), 'month')
Object.assign(select('.dhx_cal_data'), { role: 'group', tabIndex: 0 }).setAttribute('aria-labelledby', 'period')
new MutationObserver(() => {
  turnEventsIntoButtons()
  restoreFocus()
}).observe(select('#calendar'), { childList: true, subtree: true })
addEventListener('focusin', ({ target }) => {
  if (!target.closest('dialog')) focused = target
})
for (const dialog of document.querySelectorAll('dialog')) dialog.onclose = restoreFocus
select('#calendar').onkeydown = press => {
  const { eventId } = press.target.dataset
  if (!eventId || !['Enter', ' '].includes(press.key)) return
  // The key would otherwise also press the button that gets the focus in the dialog.
  press.preventDefault()
  editEvent(scheduler.getEvent(eventId))
}
for (const button of viewButtons) button.onclick = () => scheduler.setCurrentView(scheduler.getState().date, button.value)
select('#previous').onclick = () => movePeriod(-1)
select('#next').onclick = () => movePeriod(1)
select('#today').onclick = () => scheduler.setCurrentView(new Date())
select('#add').onclick = () => addEvent(scheduler.getState().date)
select('#import').onclick = () => select('#files').click()
select('#files').onchange = async ({ target }) => {
  const files = [...target.files]
  // Choosing the same file again must be a change too.
  target.value = ''
  if (files.length) await importFiles(files).then(load)
}
select('#export').onclick = () => exportEvents().catch(error => alert(error.message))
select('#help').onclick = () => select('#connect').showModal()
// On a slow connection, the buttons appear long before this script has loaded.
for (const button of document.querySelectorAll(':is(header, nav) button')) button.disabled = false
setInterval(() => document.hidden || load(), REFRESH_MS)
addEventListener('focus', load)
