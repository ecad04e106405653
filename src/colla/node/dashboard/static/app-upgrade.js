// The card of a service that was installed as an app: looks for a newer version, and installs it.

import { encode, request, servicePath } from './api.js'
import { AcceptRiskButton } from './app-catalog.js'
import { ActionButton, Card, ErrorNotice, serviceHref, useAction, usePoll, Warning } from './components.js'
import { capitalize } from './texts.js'
import { html } from './vendor/preact-htm.js'

const labels = {
  title: 'App upgrade',
  origin: ({ name, catalog }) =>
    `This service was installed from the ${catalog ? '' : 'starter '}app ${name}.`,
  ownerOnly: owner => `Only its owner, ${owner}, can upgrade it.`,
  check: 'Check for an upgrade',
  working: 'Working…',
  upToDate: 'The app is up to date.',
  available: 'An upgrade is available:',
  withVolume: 'Its settings, secrets and data stay. colla takes a snapshot first, and the app is unavailable '
    + 'until the new version is healthy. If it fails, the previous version and the snapshot are restored.',
  withoutVolume: 'Its settings and secrets stay.',
  upgrade: 'Upgrade',
  waiting: 'Waiting for the new version to become healthy…',
  upgraded: 'The app was upgraded, and the new version is healthy.',
  closed: 'It is closed to phone and desktop apps and to the public until you say that its set-up is done.',
  restored: (reason, withData) => 'The upgrade failed, so the previous version '
    + `${withData ? 'and its data were' : 'was'} restored. ${reason}`,
  failed: reason => `The new version does not start. ${reason}`,
  superseded: 'Another change to the service has replaced this upgrade.',
  rollBack: 'Roll back',
  logs: 'View the logs',
}

export function AppUpgrade({ service, status, refresh }) {
  const path = `app-catalog/upgrades/${encode(service.name)}`
  const [upgrade, upgrading, upgradeError, result, reset] = useAction(
    ({ definition }, grants = []) => request('POST', path, { definition, grants }), refresh)
  const [check, checking, checkError, found] =
    useAction(() => { reset(); return request('POST', `${path}/check`) })
  const busy = checking || upgrading
  const [progress] = usePoll(busy ? 'app-catalog/progress' : '', 1000)
  const isOwner = service.owner === status.node.member_name
  return html`<${Card} title=${labels.title}>
    <p>${labels.origin(service.origins.app)} ${!isOwner && labels.ownerOnly(service.owner)}</p>
    <${ErrorNotice} error=${checkError || upgradeError} />
    ${result ? html`<${UpgradeOutcome} ...${{ service, result, refresh }} />`
      : found && html`<${Findings} ...${{ service, found }} />`}
    ${result && service.specification.own_login === 'setup' && html`<${Warning} text=${labels.closed} />`}
    ${busy && html`<p role="status">${progress?.[service.name] || labels.working}</p><progress></progress>`}
    ${isOwner && html`<p class="buttons">
      ${found?.changes.length > 0 && !result
        && html`<button type="button" class="primary" aria-disabled=${busy}
        onClick=${() => busy || upgrade(found)}>${labels.upgrade}</button>`}
      <${AcceptRiskButton} error=${upgradeError} confirm=${grants => busy || upgrade(found, grants)} />
      <button type="button" aria-disabled=${busy} onClick=${() => busy || check()}>${labels.check}</button>
    </p>`}
  <//>`
}

const Findings = ({ service, found }) => !found.changes.length
  ? html`<div class="notice good" role="status">${labels.upToDate}</div>`
  : html`<div role="status">
      <p><b>${labels.available}</b></p>
      <ul>${found.changes.map(change => html`<li key=${change}>${capitalize(change)}</li>`)}</ul>
      ${found.warnings.map(warning => html`<p key=${warning}><b class="warn">${warning}</b></p>`)}
      <p class="muted">${service.specification.volume ? labels.withVolume : labels.withoutVolume}</p>
    </div>`

/** Follow the deploy that `result` describes: its release phase if it has one, and otherwise its replicas. */
function UpgradeOutcome({ service, result, refresh }) {
  const path = servicePath(service.name)
  const [state] = usePoll(`${path}/${result.release ? 'release' : 'why'}`, 1000)
  const waiting = html`<p role="status">${labels.waiting}</p><progress></progress>`
  const upgraded = html`<div class="notice good" role="status">${labels.upgraded}</div>`
  const failure = (message, canRollBack) => html`<${ErrorNotice} error=${{ message }} />
    <div class="buttons">
      <a class="button" href=${serviceHref(service.name, 'logs')}>${labels.logs}</a>
      ${canRollBack && html`<${ActionButton} label=${labels.rollBack} refresh=${refresh}
        action=${() => request('POST', `${path}/rollback`, {})} />`}
    </div>`
  if (!state) return waiting
  if (state instanceof Error) return html`<${ErrorNotice} error=${state} />`
  if (result.release ? state.id !== result.release : service.version > result.version) {
    return html`<p role="status">${labels.superseded}</p>`
  }
  if (result.release) {
    const describe = state.restored_version ? labels.restored : labels.failed
    if (state.state === 'failed') return failure(describe(state.reason, state.is_guarded))
    return state.state === 'passed' ? upgraded : waiting
  }
  const exit = state.failures.findLast(({ version }) => version === result.version)
  if (exit) return failure(labels.failed(`${exit.exit_summary} ${exit.cause}`), true)
  return state.serving_versions.includes(result.version) ? upgraded : waiting
}
