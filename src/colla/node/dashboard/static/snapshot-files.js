// Browses the files of a snapshot, and downloads a file or a folder.

import { download, encode, request } from './api.js'
import { ErrorNotice, Loading, useAction } from './components.js'
import { formatSize, formatTime } from './texts.js'
import { html, useEffect, useRef, useState } from './vendor/preact-htm.js'

// How many folders that contain only one folder are skipped at first, as in var/lib/app.
const SKIPPED_MAX = 6
const ICONS = {
  directory: 'M3 6h6l2 2h10v11H3Z',
  file: 'M6 3h8l4 4v14H6ZM14 3v4h4',
  symlink: 'M8 16 16 8M9 8h7v7',
}

const labels = {
  root: 'All files',
  location: 'Folder',
  files: 'Files',
  empty: 'This folder is empty.',
  link: 'A link to another file',
  more: 'Show more files',
  download: 'Download',
  downloadFolder: 'Download this folder',
  downloading: 'Downloading… Keep this page open.',
  downloaded: name => `${name} was downloaded.`,
  chooseNode: 'None of your own online nodes has this snapshot, and another node could have altered it. '
    + 'Under “Get it from”, choose a node that you trust.',
}

/** Return the API path that downloads `path` in a snapshot, or all of the snapshot if that is empty. */
export const archivePath = ({ id, service_id }, node, path) =>
  `snapshot-archive?${new URLSearchParams({ service_id, id, node, path })}`

/** An `ErrorNotice` that points to the menu of nodes, where the API would name a command's option. */
export const SnapshotError = ({ error }) => error?.code === 'choose_node'
  ? html`<div class="notice" role="alert">${labels.chooseNode}</div>`
  : html`<${ErrorNotice} error=${error} />`

export function FileBrowser({ snapshot, node }) {
  const [folder, setFolder] = useState(null)
  const breadcrumbs = useRef(null)
  const fetchPage = (path, after = '') => request('GET', `snapshots/${encode(snapshot.id)}/files?${
    new URLSearchParams({ service_id: snapshot.service_id, node, path, after })}`)
  const [load, isLoading, loadError] = useAction(async fetchFolder => setFolder(await fetchFolder()))
  const [save, isSaving, saveError, saved] = useAction(async (path, name) => {
    await download(archivePath(snapshot, node, path), name)
    return name
  })
  useEffect(() => {
    load(async () => {
      let page = await fetchPage('')
      for (let depth = 0; depth < SKIPPED_MAX; depth++) {
        // Few programs keep people's files in the volume's home directory. The breadcrumbs still lead there.
        const [only, other] = page.entries.filter(({ name }) => depth || name !== 'home')
        if (other || only?.kind !== 'directory') break
        page = await fetchPage(only.path)
      }
      return page
    })
  }, [])
  if (!folder) return loadError ? html`<${SnapshotError} error=${loadError} />` : html`<${Loading} />`
  const open = path => {
    // The pressed button is about to disappear.
    breadcrumbs.current.focus()
    load(() => fetchPage(path))
  }
  const showMore = () => load(async () => {
    const page = await fetchPage(folder.path, folder.next_after)
    return { ...page, entries: [...folder.entries, ...page.entries] }
  })
  const names = folder.path.split('/').filter(Boolean)
  const renderEntry = ({ name, path, kind, size_bytes, modified_at_s }) => html`<li key=${path}>
    <svg class=${`glyph ${kind}`} viewBox="0 0 24 24" aria-hidden="true"><path d=${ICONS[kind]} /></svg>
    ${kind === 'directory'
      ? html`<button type="button" class="plain" onClick=${() => open(path)}>${name}</button>`
      : html`<div>${name}<small>${kind === 'symlink' ? labels.link
          : [formatSize(size_bytes), formatTime(modified_at_s)].filter(Boolean).join(' · ')}</small></div>`}
    ${kind === 'file' && html`<button type="button" aria-label=${`${labels.download} ${name}`}
      aria-disabled=${isSaving} onClick=${() => save(path, name)}>${labels.download}</button>`}
  </li>`
  return html`<div class="file-browser" aria-busy=${isLoading}>
    <nav aria-label=${labels.location} tabindex="-1" ref=${breadcrumbs}>
      ${[labels.root, ...names].map((name, depth) => depth === names.length ? html`<b>${name}</b>` : html`
        <button type="button" class="plain" onClick=${() => open(names.slice(0, depth).join('/'))}>
          ${name}</button><span aria-hidden="true">›</span>`)}
    </nav>
    <ul key=${folder.path} aria-label=${labels.files} tabindex="0">${folder.entries.map(renderEntry)}
      ${!folder.entries.length && html`<li class="muted">${labels.empty}</li>`}
      ${folder.next_after && html`
        <li><button type="button" class="plain" onClick=${showMore}>${labels.more}</button></li>`}
    </ul>
    <${SnapshotError} error=${loadError || saveError} />
    <div class="buttons">
      ${folder.path && html`<button type="button" aria-disabled=${isSaving}
        onClick=${() => save(folder.path, `${names.at(-1)}.zip`)}>${labels.downloadFolder}</button>`}
      <small role="status">${isSaving ? labels.downloading : saved && labels.downloaded(saved)}</small>
    </div>
  </div>`
}
