// Shows each time in the reader's zone, which only the browser knows.
for (const time of document.querySelectorAll('time[datetime]')) {
  time.textContent = new Date(time.dateTime).toLocaleString(undefined, { dateStyle: 'medium', timeStyle: 'short' });
}

// Lays out each block and field from the side at which its script begins.
const TEXTS = 'h1, .wiki-article > *, .article-list li, .passage, .context, td > p, textarea, input:is([type=text], [type=search])';
for (const element of document.querySelectorAll(TEXTS)) element.dir = 'auto';

// Names the controls that django-wiki leaves without a name for screen readers.
const CONTROL_NAMES = {
  'iframe[name=previewWindow]': 'Preview',
  'input[name=image]': 'Image',
  'input[name=query]': 'Search for',
  '.page-item:last-child a.page-link': 'Next',
  '#collapse_add button': 'Search',
  '.select2-selection__rendered': 'Page to link to',
};
// Some controls exist only after the scripts that wait for jQuery have run.
jQuery(() => jQuery(() => {
  for (const [selector, name] of Object.entries(CONTROL_NAMES)) jQuery(selector).attr('aria-label', name);
  for (const box of document.querySelectorAll('.wiki-article input[type=checkbox]')) {
    box.setAttribute('aria-label', box.parentElement.textContent.trim().split('\n')[0] || 'Item');
  }
}));
