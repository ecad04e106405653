// Upgrades: the notice with which the owner accepts a release, and the card with this node's version.

import { request } from './api.js'
import { Card, ErrorNotice, Properties, useAction } from './components.js'
import { texts, toSentence } from './texts.js'
import { html } from './vendor/preact-htm.js'
import { Findings } from './warnings.js'

const labels = texts.upgrade

/** Report an offered, running or failed upgrade of this node. */
export function UpgradeNotice({ status, refresh }) {
  const { upgrade } = status
  const [accept, busy, error] = useAction(offer => request('POST', 'upgrade/accept', { offer }), refresh)
  if (!upgrade || upgrade.phase === 'current' || upgrade.phase === 'declined') return null
  if (upgrade.is_stalled) {
    const findings = status.findings.filter(({ code }) => code === 'upgrade_stalled')
    return html`<${Findings} ...${{ findings, status, refresh }} />`
  }
  const action = labels.actions[upgrade.phase]
  return html`<div class="notice upgrade" role="status">
      <p><b>${toSentence(upgrade.text)}</b> ${upgrade.phase === 'offered' && labels.consent}</p>
      ${action && html`<button type="button" class="primary" aria-disabled=${busy}
        onClick=${() => accept(upgrade.offer)}>${action}</button>`}
    </div>
    <${ErrorNotice} error=${error} />`
}

export const VersionCard = ({ upgrade }) => upgrade && html`<${Card} title=${labels.title}>
  <${Properties} rows=${[[labels.version, upgrade.version],
    [labels.policy, labels.policies[upgrade.policy]]]} />
  <p class="muted">${toSentence(upgrade.text)} ${labels.policyHint}
    ${' '}<samp class="unbroken">${labels.policyCommand}</samp>.</p>
<//>`
