// The Settings view, whose tabs configure this node and the group.

import { SETTINGS_TABS } from './panels.js'
import { Tabs } from './tabs.js'
import { texts } from './texts.js'
import { html } from './vendor/preact-htm.js'

export const SettingsView = ({ tab, status, refresh }) => html`
  <h1>${texts.views.settings}</h1>
  <${Tabs} tabs=${SETTINGS_TABS} base="#/settings" selected=${tab} label=${texts.views.settings}
    ...${{ status, refresh }} />`
