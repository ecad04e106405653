// Configures DHTMLX Scheduler, and loads and saves its events through calendar_page.py.

const DAY_MS = 86_400_000
const REFRESH_MS = 60_000
const IS_NARROW = innerWidth < 640
const { config, templates, locale } = scheduler
const select = selector => document.querySelector(selector)
const escapeHtml = text => text.replace(/[&<>"']/g, character => `&#${character.charCodeAt(0)};`)
const formatDay = scheduler.date.date_to_str('%Y-%m-%d')
const parseTime = text => new Date(text.includes('T') ? text : `${text}T00:00`)
const isAllDay = event =>
  event.end_date > event.start_date && [event.start_date, event.end_date].every(one => !one.getHours() && !one.getMinutes())

async function request(query, options) {
  const response = await fetch(`events${query}`, options).catch(() => null)
  if (response?.ok) return response
  throw new Error(response?.status === 409 ? await response.text() : 'The calendar does not answer. Reload the page.')
}

let latestLoad = 0

async function load() {
  const number = ++latestLoad
  // The margin covers all-day events, which have no time zone.
  const { min_date, max_date } = scheduler.getState()
  const [start, end] = [+min_date - DAY_MS, +max_date + DAY_MS].map(one => new Date(one).toISOString())
  try {
    const events = await (await request(`?start=${start}&end=${end}`)).json()
    if (number !== latestLoad || scheduler.getState().lightbox_id) return
    scheduler.clearAll()
    scheduler.parse(events.map(one => ({ ...one, start_date: parseTime(one.start), end_date: parseTime(one.end) })))
    select('#problem').hidden = true
  } catch (error) {
    Object.assign(select('#problem'), { hidden: false, textContent: error.message })
  }
}

let isSaving = false

// The editor stays open until the server has the change, so that a failure loses nothing that was typed.
async function save(id, fields) {
  if (isSaving) return
  isSaving = true
  const { calendar, href, etag } = scheduler.getEvent(id)
  try {
    await request('', { method: 'POST', body: JSON.stringify({ calendar, href, etag, ...fields }) })
    if (scheduler.getState().lightbox_id) scheduler.endLightbox(false, scheduler.getLightbox())
    load()
  } catch (error) {
    scheduler.alert({ title: 'Could not save', text: escapeHtml(error.message) })
  }
  isSaving = false
}

function addEvent(day) {
  const start = new Date(day)
  if (scheduler.getState().mode !== 'week') start.setHours(12)
  start.setMinutes(0, 0, 0)
  scheduler.addEventNow({ start_date: start, end_date: scheduler.date.add(start, 1, 'hour'), text: '', location: '', notes: '' })
}

scheduler.plugins({ agenda_view: true, all_timed: true })
Object.assign(config, {
  header: ['month', 'week', 'agenda', 'date', 'prev', 'today', 'next'],
  hour_date: new Intl.DateTimeFormat([], { hour: 'numeric' }).resolvedOptions().hour12 ? '%g:%i %a' : '%H:%i',
  scroll_hour: 7,
  event_duration: 60,
  auto_end_date: true,
  full_day: true,
  week_date: '%D',
  // One click opens the editor, as on a phone, and no slip of a finger moves an event.
  dblclick_create: false,
  drag_create: false,
  drag_move: false,
  drag_resize: false,
})
if (IS_NARROW) config.header = { rows: [{ cols: ['prev', 'date', 'next'] }, { cols: ['month', 'week', 'agenda', 'spacer', 'today'] }] }
config.lightbox.sections = [
  { name: 'Title', type: 'textarea', map_to: 'text', height: 40, focus: true },
  { name: 'time', type: 'time', map_to: 'auto' },
  { name: 'Place', type: 'textarea', map_to: 'location', height: 40 },
  { name: 'Notes', type: 'textarea', map_to: 'notes', height: 70 },
]
Object.assign(locale.labels, { agenda_tab: 'List', section_time: 'When', full_day: 'All day' })
// The scheduler inserts the result of each template as HTML.
for (const name of ['event_text', 'event_bar_text', 'agenda_text']) templates[name] = (start, end, event) => escapeHtml(event.text)
templates.month_date_class = day => (formatDay(day) === formatDay(new Date()) ? 'today' : '')
templates.lightbox_header = (start, end, event) => (event.href ? 'Edit event' : 'New event')
templates.event_bar_date = (start, end, event) => (isAllDay(event) || IS_NARROW ? '' : `${templates.event_date(start)} `)

const readTimes = () => JSON.stringify(scheduler.formSection('time').getValue())
let openedTimes

scheduler.attachEvent('onLightbox', () => (openedTimes = readTimes()))
scheduler.attachEvent('onViewChange', load)
scheduler.attachEvent('onAfterLightbox', load)
scheduler.attachEvent('onEmptyClick', (day, click) => day && click.target.closest('.dhx_cal_data') && addEvent(day))
scheduler.attachEvent('onClick', id => {
  const { repeats, text, location, notes } = scheduler.getEvent(id)
  const lines = [text, location, notes, 'This event repeats. Change it in the calendar app of a phone or computer.']
  if (repeats) scheduler.alert({ text: lines.filter(Boolean).map(escapeHtml).join('<br>') })
  else scheduler.showLightbox(id)
  return false
})
scheduler.attachEvent('onDblClick', () => false)
scheduler.attachEvent('onEventSave', (id, edited) => {
  const { text, location, notes, start_date, end_date } = edited
  // The editor rounds times and drops their zone, so they are sent only if someone has changed them.
  const isMoved = !scheduler.getEvent(id).href || readTimes() !== openedTimes
  const [start, end] = [start_date, end_date].map(one => (isAllDay(edited) ? formatDay(one) : one.toISOString()))
  save(id, { text: text.trim() || 'Event', location, notes, ...(isMoved && { start, end }) })
  return false
})
scheduler.attachEvent('onBeforeEventDelete', (id, event) => {
  if (event.href) save(id, { deleted: true })
  return !event.href
})

if (matchMedia('(prefers-color-scheme: dark)').matches) scheduler.setSkin('dark')
scheduler.init('calendar', new Date(), 'month')
select('#add').onclick = () => addEvent(scheduler.getState().date)
select('#help').onclick = () => select('dialog').showModal()
setInterval(() => document.hidden || load(), REFRESH_MS)
addEventListener('focus', load)
