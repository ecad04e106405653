// The Shared files tab: the files and directories that the group stores under names.

import { download, encode, request } from './api.js'
import { ActionButton, Card, Field, Form, Item, Loaded, usePoll } from './components.js'
import { listChosenFiles, upload } from './deploy.js'
import { count, formatSize, formatTime } from './texts.js'
import { html, useState } from './vendor/preact-htm.js'

const labels = {
  subtitle: 'The group keeps copies of these files on several computers.',
  list: 'Stored files',
  filter: 'Name starts with',
  empty: 'No files found.',
  more: limit => `Only the first ${limit} names are shown. Type the start of a name to see others.`,
  describe: file => [
    file.is_directory ? `${count(file.files, 'file')}, ${formatSize(file.size_bytes)}`
      : formatSize(file.size_bytes),
    file.owner, formatTime(file.written_at_s),
    `${file.copies} of ${file.desired_copies} ${file.desired_copies === 1 ? 'copy' : 'copies'}`,
    file.encrypted && (file.readable ? 'encrypted' : 'encrypted for others'),
  ].filter(Boolean).join(' · '),
  download: 'Download',
  remove: 'Remove',
  confirmRemove: name => `Remove ${name} from the group?`,
  uploadTitle: 'Upload',
  file: 'File',
  directory: 'Directory',
  isDirectory: 'Upload a whole directory',
  name: 'Store as',
  nameHint: 'The default is its own name. This replaces a file of yours with that name.',
  encrypted: 'Encrypt it for the group’s members',
  submit: 'Upload',
  progress: 'Upload progress',
  stored: ({ name, copies }) => `${name} is stored on ${count(copies, 'node')}.`,
}
const SHOWN_MAX = 200
const POLL_INTERVAL_MS = 5000

export default function Files({ status }) {
  const [prefix, setPrefix] = useState('')
  const [response, refresh] = usePoll(`objects?limit=${SHOWN_MAX}&prefix=${encode(prefix)}`, POLL_INTERVAL_MS)
  const renderItem = file => {
    const { name } = file, saveAs = name.split('/').at(-1) + (file.is_directory ? '.tar' : '')
    return html`<${Item} key=${name} title=${name + (file.is_directory ? '/' : '')}
      detail=${labels.describe(file)}>
      ${file.readable && html`<${ActionButton} label=${labels.download} name=${`${labels.download} ${name}`}
        action=${() => download(`files?name=${encode(name)}`, saveAs)} />`}
      ${file.owner === status.node.member_name && html`
        <${ActionButton} label=${labels.remove} name=${`${labels.remove} ${name}`} refresh=${refresh}
          question=${labels.confirmRemove(name)}
          action=${() => request('DELETE', `objects?name=${encode(name)}`)} />`}
    <//>`
  }
  return html`<p class="muted">${labels.subtitle}</p>
    <div class="row">
      <${Card} title=${labels.list}>
        <div class="toolbar"><input type="search" aria-label=${labels.filter} placeholder=${labels.filter}
          onInput=${event => setPrefix(event.target.value)} /></div>
        <${Loaded} value=${response}>${files => !files.length ? html`<p class="muted">${labels.empty}</p>`
          : html`
          <ul class="list divided">${files.map(renderItem)}</ul>
          ${files.length === SHOWN_MAX && html`<p class="muted">${labels.more(SHOWN_MAX)}</p>`}`}<//>
      <//>
      <${Upload} refresh=${refresh} />
    </div>`
}

function Upload({ refresh }) {
  const [isDirectory, setDirectory] = useState(false)
  const [percent, setPercent] = useState(null)
  const store = async ({ name, encrypted }, form) => {
    const files = listChosenFiles(form.elements.files)
    try {
      const id = await upload(files, setPercent)
      const body = { name: name || files[0].path.split('/')[0], encrypted: !!encrypted }
      const stored = await request('POST', `files/${id}`, body)
      setDirectory(false)
      return stored
    } finally {
      setPercent(null)
    }
  }
  return html`<${Card} title=${labels.uploadTitle}>
    <${Form} submit=${labels.submit} action=${store} done=${labels.stored} refresh=${refresh}>
      <${Field} key=${isDirectory} label=${isDirectory ? labels.directory : labels.file} name="files"
        type="file" required webkitdirectory=${isDirectory} />
      <${Field} label=${labels.isDirectory} type="checkbox" checked=${isDirectory}
        onChange=${event => setDirectory(event.target.checked)} />
      <${Field} label=${labels.name} name="name" hint=${labels.nameHint} />
      <${Field} label=${labels.encrypted} name="encrypted" type="checkbox" initial=${true} />
      ${percent !== null && html`<progress max="100" value=${percent} aria-label=${labels.progress} />`}
    <//>
  <//>`
}
