// The tabs of a service's page and of the Settings view.
//
// To add a panel:
// 1. Write one file whose default export is a component. It is loaded when its tab is first opened. Its props
//    are `status` (the response of `GET status`) and `refresh` (polls `status` at once). On a service's page,
//    it also gets `service` (its entry in `status.services`) and `events` (recent group events).
//    `components.js` has `usePoll`, `Loaded`, `Form`, `Field`, `ActionButton` and `Warning`, and `phone.js`
//    is a short example. Keep the panel's text in a `labels` object at the top of its file.
// 2. Add one line below. A service keeps its five tabs, so a new panel of a service goes into
//    `ADVANCED_PANELS`. `when` hides it where it does not apply. A read-only dashboard shows only the panels
//    that are marked `readable`, and those may use only routes declared with `dashboard="read"`.
// 3. Give each route that it calls a `dashboard` argument (see `DashboardAccess` in `node/api/routes.py`).
// 4. Test it with `open_dashboard` of `tests/support/dashboard/dashboard_browser.py`.

import { session } from './api.js'

export const runsProgram = service => service.specification.environment !== 'static'
const hasRelease = service =>
  service.release_notice || service.has_guarded_release || service.specification.release_command?.length > 0
export const hasVolume = service => !!service.specification.volume
const hasShell = service => service.can_modify && runsProgram(service)

/** Return the tabs or panels that this browser may see, and that apply to `service`. */
export const listShown = (panels, service) =>
  panels.filter(panel => (panel.readable || !session.readOnly) && (panel.when?.(service) ?? true))

/** The folded panels of the Advanced tab. The route `#/service/NAME/ID` opens one. */
export const ADVANCED_PANELS = [
  { id: 'domains', label: 'Addresses', hint: 'Reach it under a domain of your own',
    file: './service-domains.js', readable: true },
  { id: 'variables', label: 'Variables and secrets', hint: 'Configure its program',
    file: './variables.js', when: runsProgram },
  { id: 'jobs', label: 'Jobs', hint: 'Run commands on a schedule',
    file: './jobs.js', when: runsProgram, readable: true },
  { id: 'terminal', label: 'Terminal', hint: 'Open a shell next to its program',
    file: './terminal.js', when: hasShell },
  { id: 'release', label: 'Release', hint: 'See how the latest deploy went',
    file: './release.js', when: hasRelease },
]

/** `parts` lists the further routes that lead to a tab. Its panel gets the route as the prop `selected`. */
export const SERVICE_TABS = [
  { id: '', label: 'Status', file: './service-status.js', readable: true },
  { id: 'restore', label: 'Backup and restore', file: './restore.js', when: hasVolume,
    parts: ['backups', 'versions'], readable: true },
  { id: 'versions', label: 'Versions', file: './versions.js', when: service => !hasVolume(service),
    readable: true },
  { id: 'uptime', label: 'Monitoring', file: './uptime.js', parts: ['usage'], readable: true },
  { id: 'logs', label: 'Logs', file: './logs.js' },
  { id: 'advanced', label: 'Advanced', file: './advanced.js', parts: ADVANCED_PANELS.map(({ id }) => id),
    readable: true },
]

export const SETTINGS_TABS = [
  { id: '', label: 'This node', file: './this-node.js' },
  { id: 'alerts', label: 'Alerts', file: './alerts.js' },
  { id: 'nodes', label: 'Nodes', file: './nodes.js', readable: true },
  { id: 'usage', label: 'Usage', file: './usage.js' },
  { id: 'domains', label: 'Domains', file: './domains.js', readable: true },
  { id: 'phone', label: 'Phone', file: './phone.js' },
  { id: 'files', label: 'Shared files', file: './files.js' },
  { id: 'messages', label: 'Messages', file: './messages.js' },
]
