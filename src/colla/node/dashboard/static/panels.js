// The tabs of a service's page and of the Settings view.
//
// To add a panel:
// 1. Write one file whose default export is a component. It is loaded when its tab is first opened. Its props
//    are `status` (the response of `GET status`) and `refresh` (polls `status` at once). On a service's page,
//    it also gets `service` (its entry in `status.services`) and `events` (recent group events).
//    `components.js` has `usePoll`, `Loaded`, `Form`, `Field`, `ActionButton` and `Warning`, and `phone.js`
//    is a short example. Keep the panel's text in a `labels` object at the top of its file.
// 2. Add one line below. `when` hides the tab where it does not apply. A read-only dashboard shows only the
//    tabs that are marked `readable`, and those may use only routes declared with `dashboard="read"`.
// 3. Give each route that it calls a `dashboard` argument (see `DashboardAccess` in `node/api/routes.py`).
// 4. Test it with `open_dashboard` of `tests/support/dashboard_browser.py`.

export const runsProgram = service => service.specification.environment !== 'static'
export const runsCommands = service => !['static', 'wasm'].includes(service.specification.environment)
const hasRelease = service =>
  service.release_notice || service.has_guarded_release || service.specification.release_command?.length > 0
export const hasVolume = service => !!service.specification.volume
const hasShell = service => service.can_modify && runsCommands(service)

export const SERVICE_TABS = [
  { id: '', label: 'Status', file: './service-status.js', readable: true },
  { id: 'logs', label: 'Logs', file: './logs.js' },
  { id: 'uptime', label: 'Uptime', file: './uptime.js', readable: true },
  { id: 'usage', label: 'Usage', file: './usage.js' },
  { id: 'terminal', label: 'Terminal', file: './terminal.js', when: hasShell },
  { id: 'variables', label: 'Variables', file: './variables.js', when: runsProgram },
  { id: 'jobs', label: 'Jobs', file: './jobs.js', when: runsCommands, readable: true },
  { id: 'upgrade', label: 'Upgrade', file: './app-upgrade.js', when: service => !!service.origins.app },
  { id: 'release', label: 'Release', file: './release.js', when: hasRelease },
  { id: 'versions', label: 'Versions', file: './versions.js', readable: true },
  { id: 'domains', label: 'Domains', file: './service-domains.js', readable: true },
  { id: 'backups', label: 'Backups', file: './backups.js', when: hasVolume },
  { id: 'deploy-keys', label: 'Deploy keys', file: './deploy-keys.js' },
]

export const SETTINGS_TABS = [
  { id: '', label: 'This node', file: './this-node.js' },
  { id: 'alerts', label: 'Alerts', file: './alerts.js' },
  { id: 'nodes', label: 'Nodes', file: './nodes.js', readable: true },
  { id: 'usage', label: 'Usage', file: './usage.js' },
  { id: 'domains', label: 'Domains', file: './domains.js', readable: true },
  { id: 'phone', label: 'Phone', file: './phone.js' },
]
