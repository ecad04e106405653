// The inside of the terminal's frame. xterm.js needs inline styles, which only this document may have.

import { FitAddon } from './vendor/xterm-fit.js'
import { Terminal } from './vendor/xterm.js'

const element = document.querySelector('main')
const fitter = new FitAddon()
const terminal = new Terminal({
  fontFamily: 'ui-monospace, "DejaVu Sans Mono", monospace',
  fontSize: 14,
  minimumContrastRatio: 4.5,
  scrollback: 5000,
  theme: { background: '#161614', foreground: '#efece6' },
  // The output comes from a service, which must not make the dashboard open addresses.
  linkHandler: { activate() {} },
})
terminal.loadAddon(fitter)
terminal.open(element)
// The shell needs Tab, so Shift+Tab is how the keyboard leaves the terminal.
terminal.attachCustomKeyEventHandler(event => !(event.key === 'Tab' && event.shiftKey))
fitter.fit()
new ResizeObserver(() => fitter.fit()).observe(element)
window.terminal = terminal
