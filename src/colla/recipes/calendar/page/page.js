// Shows the events of calendar_page.py in DHTMLX Scheduler, and saves the changes that editor.js returns.

import { VIEWER_ZONE, openEditor } from './editor.js'

const DAY_MS = 86_400_000
const REFRESH_MS = 60_000
const IS_NARROW = innerWidth < 640
const { config, templates, locale } = scheduler
const select = selector => document.querySelector(selector)
const create = (tag, properties) => Object.assign(document.createElement(tag), properties)
const escapeHtml = text => text.replace(/[&<>"']/g, character => `&#${character.charCodeAt(0)};`)
const formatDay = scheduler.date.date_to_str('%Y-%m-%d')
const formatTime = scheduler.date.date_to_str('%Y-%m-%dT%H:%i')
const parseTime = text => new Date(text.includes('T') ? text : `${text}T00:00`)
const isAllDay = event => !event.occurrence.start.includes('T')

async function request(query, options) {
  const response = await fetch(`events${query}`, options).catch(() => null)
  if (response?.ok) return response
  throw new Error(response?.status === 409 ? await response.text() : 'The calendar does not answer. Try again, or reload the page.')
}

let latestLoad = 0

async function load() {
  const number = ++latestLoad
  // The margin covers all-day events, which have no time zone.
  const { min_date, max_date } = scheduler.getState()
  const [start, end] = [+min_date - DAY_MS, +max_date + DAY_MS].map(one => new Date(one).toISOString())
  try {
    const events = await (await request(`?${new URLSearchParams({ start, end, zone: VIEWER_ZONE })}`)).json()
    if (number !== latestLoad) return
    scheduler.clearAll()
    scheduler.parse(events.flatMap(stored => stored.occurrences.map(occurrence => ({
      text: occurrence.form.title,
      start_date: parseTime(occurrence.start),
      end_date: parseTime(occurrence.end),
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
    await request('', { method: 'POST', body: JSON.stringify({ ...address, ...change, zone: VIEWER_ZONE }) })
  } finally {
    await load()
  }
}

function describeProblem({ address, form, problem }) {
  const line = create('p', { textContent: `“${form.title}” is not shown, because ${problem}.` })
  const remove = () => confirm(`Delete “${form.title}”?`) && save(address, { deleted: true }).catch(error => alert(error.message))
  line.append(create('button', { textContent: 'Delete', ariaLabel: `Delete ${form.title}`, onclick: remove }))
  return line
}

function addEvent(day) {
  const start = new Date(day)
  if (scheduler.getState().mode !== 'week') start.setHours(12)
  start.setMinutes(0, 0, 0)
  const end = scheduler.date.add(start, 1, 'hour')
  // crypto.randomUUID needs HTTPS, which a phone at home does not have.
  const uid = crypto.getRandomValues(new Uint32Array(4)).join('-')
  const form = { title: '', location: '', notes: '', start: formatTime(start), end: formatTime(end), repeat: null }
  openEditor({ heading: 'New event', form, isNew: true, save: change => save({ uid }, change) })
}

function editEvent({ stored, occurrence, start_date }) {
  const edit = (heading, deleteQuestion, form, address) => openEditor({ heading, deleteQuestion, form, save: change => save(address, change) })
  if (!stored.form.repeat) return edit('Edit event', 'Delete this event?', stored.form, stored.address)
  const { form, recurrence_id } = occurrence
  const when = start_date.toLocaleString([], { dateStyle: 'full', timeStyle: isAllDay({ occurrence }) ? undefined : 'short' })
  select('#scope h2').textContent = form.title
  select('#scope p').textContent = [when, form.location, form.notes].filter(Boolean).join('\n')
  select('#scope form').onsubmit = event => {
    event.preventDefault()
    select('#scope').close()
    const scope = event.submitter.value
    if (scope === 'series') edit('Edit the whole series', 'Delete all dates of this series?', stored.form, stored.address)
    if (scope === 'occurrence') edit('Edit this date', 'Delete this date?', form, { ...stored.address, recurrence_id })
  }
  select('#scope').showModal()
}

scheduler.plugins({ agenda_view: true, all_timed: true })
Object.assign(config, {
  header: ['month', 'week', 'agenda', 'date', 'prev', 'today', 'next'],
  hour_date: new Intl.DateTimeFormat([], { hour: 'numeric' }).resolvedOptions().hour12 ? '%g:%i %a' : '%H:%i',
  scroll_hour: 7,
  week_date: '%D',
  // One click opens the editor, as on a phone, and no slip of a finger moves an event.
  dblclick_create: false,
  drag_create: false,
  drag_move: false,
  drag_resize: false,
})
if (IS_NARROW) config.header = { rows: [{ cols: ['prev', 'date', 'next'] }, { cols: ['month', 'week', 'agenda', 'spacer', 'today'] }] }
Object.assign(locale.labels, { agenda_tab: 'List', full_day: 'All day' })
// The scheduler inserts the result of each template as HTML.
for (const name of ['event_text', 'event_bar_text', 'agenda_text']) templates[name] = (start, end, event) => escapeHtml(event.text)
templates.month_date_class = day => (formatDay(day) === formatDay(new Date()) ? 'today' : '')
templates.event_bar_date = (start, end, event) => (isAllDay(event) || IS_NARROW ? '' : `${templates.event_date(start)} `)

scheduler.attachEvent('onViewChange', load)
scheduler.attachEvent('onEmptyClick', (day, click) => day && click.target.closest('.dhx_cal_data') && addEvent(day))
scheduler.attachEvent('onClick', id => {
  editEvent(scheduler.getEvent(id))
  return false
})
scheduler.attachEvent('onDblClick', () => false)
scheduler.attachEvent('onBeforeLightbox', () => false)

if (matchMedia('(prefers-color-scheme: dark)').matches) scheduler.setSkin('dark')
scheduler.init('calendar', new Date(), 'month')
select('#add').onclick = () => addEvent(scheduler.getState().date)
select('#help').onclick = () => select('#connect').showModal()
// On a slow connection, the buttons appear long before this script has loaded.
select('#add').disabled = select('#help').disabled = false
setInterval(() => document.hidden || load(), REFRESH_MS)
addEventListener('focus', load)
