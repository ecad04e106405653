// Names the inputs of Radicale's own page that have no label, and links that page back to the calendar.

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
