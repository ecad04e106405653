// Names the inputs of Radicale's own page that have no label, and links that page back to the calendar.

import { importFiles } from './import.js'

const LABELS = {
  url: 'Address',
  'freebusy-url': 'Read-only free/busy calendar',
  type: 'Type',
  displayname: 'Title',
  description: 'Description',
  source: 'Source',
  color: 'Color',
  confirmationtxt: 'Confirmation',
}

for (const input of document.querySelectorAll('input, select')) input.ariaLabel = LABELS[input.dataset.name]
const back = Object.assign(document.createElement('a'), { id: 'back', href: './', className: 'green', textContent: 'Calendar' })
document.querySelector('#logoutview [data-name=refresh]').before(back)

// Radicale refuses a whole file for one unusual event, so calendars take the import of the calendar's page.
const upload = document.querySelector('#uploadfile')
upload.addEventListener('change', async () => {
  const others = new DataTransfer()
  const calendars = []
  for (const file of upload.files) {
    if (/\.vcf$/i.test(file.name)) others.items.add(file)
    else calendars.push(file)
  }
  if (!calendars.length) return
  upload.files = others.files
  const dialog = await importFiles(calendars)
  if (!others.files.length) dialog.addEventListener('close', () => back.click())
}, { capture: true })
