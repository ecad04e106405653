// The page's frame: which page is shown, the one loop that asks this computer what there is, and what all pages share.

import { ask, name, Refused } from './api.js'
import { Add } from './add.js'
import { Home } from './home.js'
import { Mine } from './mine.js'
import { People } from './people.js'
import { Service } from './service.js'
import { ShelfApp } from './shelf.js'
import { Story } from './story.js'
import { texts } from './texts.js'
import { html, render, useEffect, useRef, useState } from './vendor/preact-htm.js'

const LOOK_MS = 1000
const SILENT_MAX = 2 // So often in a row nobody may answer before the page says so.

/** For each page: what shows it, and what it needs beside the group's state. */
const PAGES = {
  home: { show: Home, needs: () => ({ binned: 'trash' }) },
  service: {
    show: Service,
    needs: (one, { services }) => services.some(each => each.name === one && each.master)
      ? { why: `services/${name(one)}/why`, logs: `services/${name(one)}/logs?tail=200` } : {},
  },
  people: { show: People, needs: () => ({ members: 'members', tickets: 'invites', passes: 'tokens' }) },
  mine: { show: Mine, needs: () => ({ environments: 'environments' }) },
  add: { show: Add, needs: () => ({}) },
  app: { show: ShelfApp, needs: () => ({ doing: 'app-catalog/progress' }) },
}

const place = () => {
  const [page, about = ''] = location.hash.replace(/^#\/?/, '').split('/')
  return { page: page || 'home', about: decodeURIComponent(about) }
}

function useLook(here) {
  const [seen, see] = useState({})
  const story = useRef(null)
  const look = useRef(() => {})
  useEffect(() => {
    let ended = false, timer = 0, silent = 0, looking = false, again = false
    story.current = story.current || new Story()
    const once = async () => {
      if (looking) { again = true; return }
      looking = true
      clearTimeout(timer)
      try {
        const status = await ask('GET', 'status')
        const needs = Object.entries((PAGES[here.page] || PAGES.home).needs(here.about, status))
        const [told, ...more] = await Promise.all([
          story.current.read(),
          ...needs.map(([, path]) => ask('GET', path).catch(error => {
            if (error.code === 'unreachable') throw error
            return error
          })),
        ])
        silent = 0
        const found = Object.fromEntries(needs.map(([key], at) => [key, more[at]]))
        if (!ended) see({ place: here, status, story: told, ...found })
      } catch (error) {
        silent += 1
        if (!ended && (error.code !== 'unreachable' || silent >= SILENT_MAX)) see(before => ({ ...before, trouble: error }))
      }
      looking = false
      if (!ended && !document.hidden) timer = setTimeout(once, again ? 0 : LOOK_MS)
      again = false
    }
    const shown = () => document.hidden || once()
    document.addEventListener('visibilitychange', shown)
    look.current = once
    once()
    return () => {
      ended = true
      clearTimeout(timer)
      document.removeEventListener('visibilitychange', shown)
    }
  }, [here.page, here.about])
  return [seen, () => look.current()]
}

const Mark = () => html`<svg class="mark" viewBox="0 0 26 26" aria-hidden="true"><path d="M7 7 19 9 17 20 6 17Z" /><g><circle cx="7" cy="7" r="3.4" /><circle cx="19" cy="9" r="3.4" /><circle cx="17" cy="20" r="3.4" /><circle cx="6" cy="17" r="3.4" /></g></svg>`

const ICONS = {
  home: 'M4 11 12 4l8 7v9h-5v-6H9v6H4Z',
  people: 'M9 11a3.5 3.5 0 1 0 0-7 3.5 3.5 0 0 0 0 7Zm-6 9c0-4 2.5-6 6-6s6 2 6 6ZM16 11a3 3 0 1 0-1-5.8M17 14c2.6.5 4 2.5 4 6h-3',
  mine: 'M4 5h16v11H4ZM9 20h6M12 16v4',
  add: 'M12 5v14M5 12h14',
}

function App() {
  const [here, go] = useState(place)
  const main = useRef(null)
  const [seen, look] = useLook(here)
  useEffect(() => {
    const moved = () => { go(place()); main.current?.focus(); scrollTo(0, 0) }
    addEventListener('hashchange', moved)
    return () => removeEventListener('hashchange', moved)
  }, [])
  const { status, trouble } = seen
  const group = status?.node.group_name || 'colla'
  const { show } = PAGES[here.page] || {}
  const title = here.about || texts.pages[here.page] || ''
  useEffect(() => { document.title = here.page === 'home' ? group : `${title} · ${group}` }, [group, title])
  const fresh = seen.place === here || (seen.place && here.page === seen.place.page && here.about === seen.place.about)
  return html`
    <a class="skip" href="#main" onClick=${event => { event.preventDefault(); main.current?.focus() }}>${texts.skip}</a>
    <header>
      <a class="group" href="#/"><${Mark} /><b>${group}</b></a>
      <nav aria-label=${texts.navigation}>
        ${Object.entries(texts.pages).map(([page, label]) => html`
          <a key=${page} href=${page === 'home' ? '#/' : `#/${page}`} aria-current=${here.page === page ? 'page' : undefined}>
            <svg viewBox="0 0 24 24" aria-hidden="true"><path d=${ICONS[page]} /></svg>${label}</a>`)}
      </nav>
    </header>
    <main id="main" tabindex="-1" ref=${main}>
      ${trouble && html`<${Trouble} error=${trouble} />`}
      ${!show ? html`<h1>${texts.noSuchPage}</h1>`
        : status && fresh ? html`<${show} key=${here.page + here.about} ...${seen} about=${here.about} look=${look} />`
        : !trouble && html`<p class="soft" role="status">${texts.loading}</p>`}
    </main>`
}

const Trouble = ({ error }) => error.code === 'unreachable'
  ? html`<div class="notice bad" role="alert"><b>${texts.stopped}</b><span>${texts.stoppedMore}</span></div>`
  : html`<div class="notice bad" role="alert"><b>${error.message}</b><span>${error.hint}</span></div>`

render(html`<${App} />`, document.body)
