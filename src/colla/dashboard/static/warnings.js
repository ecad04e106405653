// Warnings from the node, each with buttons that fix it.
//
// A warning is a sentence, and by convention it names the command that helps in backticks. `COMMANDS` maps such
// a command to the button that does the same. A command without an entry gets a button that copies it, so a new
// warning never appears without one. Other members can influence the text, so a button that changes something
// asks first and says what it will do.

import { encode, request, servicePath, session, updateContribution } from './api.js'
import { ActionButton, Copyable, serviceHref, Warning } from './components.js'
import { count, texts } from './texts.js'
import { html } from './vendor/preact-htm.js'

const labels = {
  invite: 'Invite another node',
  inviteOwn: 'Invite a second node of mine',
  invited: 'Run this on the other computer. It lets one node join, so treat it like a password.',
  ask: member => `Ask ${member}`,
  confirmAsk: (member, text) => `Send this to ${member}? “${text}”`,
  asked: member => `The message was sent to ${member}.`,
  showCommand: node => `Show the command for ${node}`,
  copyCommand: 'Copy the command',
  copied: command => `Copied: ${command}`,
  upgradeRequest: node => `${node} runs an old version of colla. Please run “colla upgrade” there.`,
  why: 'Find out why',
  setSecrets: 'Set secrets',
  backups: 'Open backups',
  alerts: 'Open alerts',
  roles: 'Choose another administrator',
  domains: 'Open domains',
  nodes: 'Show nodes',
  versions: 'Review versions',
  redeploy: 'Deploy it again',
  restart: 'Restart',
  confirmRestart: service => `Restart ${service}?`,
  takeOwnership: 'Take ownership',
  confirmOwnership: service => `Become the owner of ${service}?`,
  release: 'Give up the name',
  confirmRelease: (service, host) => `Remove ${host} from ${service}?`,
  bind: 'Allow the name',
  confirmBind: (host, service) => `Let ${host} lead to ${service}?`,
  resize: 'Double its size',
  confirmResize: service => `Double the size limit of the volume of ${service}?`,
  allowHttps: 'Allow HTTPS',
  confirmHttps: 'Open ports 80 and 443 of this computer to the Internet, also on the router?',
  open: service => `Open ${service}`,
  more: hidden => `Show ${count(hidden, 'more warning')}`,
}
const SHOWN_MAX = 3

const link = (href, label) => html`<a class="button" href=${href}>${label}</a>`

/** Create an invite and show its command. This is the nearest fix for a problem that needs another computer. */
export const InviteButton = ({ ownNode = false }) => html`
  <${ActionButton} label=${ownNode ? labels.inviteOwn : labels.invite}
    action=${() => request('POST', 'invites', { own_node: ownNode })}
    done=${({ install, join_token }) => html`
      <span>${labels.invited}</span><${Copyable} text=${install?.command || `echo ${join_token} | colla join`} />`} />`

/** For something that must be done on `node`: send `text` to its owner, or show `command` if that is oneself. */
export const AskMember = ({ node, status, text, command }) => node.member === status.node.member_name
  ? html`<${ActionButton} label=${labels.showCommand(node.name)} action=${() => command}
      done=${() => html`<${Copyable} text=${command} />`} />`
  : html`<${ActionButton} label=${labels.ask(node.member)} question=${labels.confirmAsk(node.member, text)}
      action=${() => request('POST', 'messages', { to: [node.member], text })} done=${labels.asked(node.member)} />`

export const AskToUpgrade = ({ node, status }) =>
  html`<${AskMember} ...${{ node, status }} text=${labels.upgradeRequest(node.name)} command="colla upgrade" />`

/**
 * The fixes by the start of a command. Each gets the command's remaining words and a context, and returns
 * buttons, or nothing if it does not apply. `service` is the one that those words name, if any.
 */
const COMMANDS = {
  'why': (_, { service }) => service && link(serviceHref(service.name), labels.why),
  'logs': (_, { service }) => service && link(serviceHref(service.name, 'logs'), texts.service.showLogs),
  'secret set': (_, { service }) => service && link(serviceHref(service.name, 'variables'), labels.setSecrets),
  'backup': (_, { service }) => service && link(serviceHref(service.name, 'backups'), labels.backups),
  'alert': () => link('#/settings/alerts', labels.alerts),
  'deploy': () => link('#/deploy', labels.redeploy),
  'invite': words => html`<${InviteButton} ownNode=${words.includes('--my-node')} />`,
  'member role': (_, { status, text }) => text.includes(`administrator, ${status.node.member_name}.`) && html`
    ${status.nodes.some(node => node.member !== status.node.member_name) && link('#/members', labels.roles)}
    <${InviteButton} ownNode />`,
  'restart': (_, { service, ask }) => service && ask(labels.restart, labels.confirmRestart(service.name),
    () => request('POST', `${servicePath(service.name)}/restart`)),
  'service transfer': (_, { service, ask }) => service && ask(labels.takeOwnership,
    labels.confirmOwnership(service.name), () => request('POST', `${servicePath(service.name)}/owner`, {})),
  'service release': ([, host], { service, ask }) => service && host && ask(labels.release,
    labels.confirmRelease(service.name, host),
    () => request('DELETE', `${servicePath(service.name)}/domains/${encode(host)}`)),
  'domain bind': ([host], { service, ask }) => service && ask(labels.bind, labels.confirmBind(host, service.name),
    () => request('POST', 'hosts', { host, service: service.name })),
  'domain': () => location.hash !== '#/settings/domains' && link('#/settings/domains', labels.domains),
  'volume resize': (_, { service, ask }) => service?.specification.volume && ask(labels.resize,
    labels.confirmResize(service.name), () => request('POST', `${servicePath(service.name)}/volume/resize`,
      { size_bytes: 2 * service.specification.volume.max_size_bytes })),
  'node contribute --https': (words, { node, ask }) => !words.length && node?.me
    && ask(labels.allowHttps, labels.confirmHttps, () => updateContribution({ https: true })),
}

/** The fixes of warnings that name no command, by a pattern of their text. */
const PHRASES = [
  [/^(\S+) runs an? (older|newer) version/, ([, name, age], { status }) => {
    const node = status.nodes.find(one => age === 'older' ? one.name === name : one.me)
    return node && html`<${AskToUpgrade} ...${{ node, status }} />`
  }],
  [/only one disk|needs three nodes|three nodes that|no quorum|no other node/i, () => html`<${InviteButton} />`],
  [/cannot run on .* built for|are lost on every deploy/, () => link('#/deploy', labels.redeploy)],
  [/^(\S+): concurrent changes/, ([, name]) => link(serviceHref(name, 'versions'), labels.versions)],
  [/^The disk of (\S+) is full/, ([text, name], { status }) => {
    const node = status.nodes.find(one => one.name === name)
    return node && html`<${AskMember} ...${{ node, status }} text=${`${text}.`} command="colla doctor" />`
  }],
]

function fixCommand(command, context) {
  const words = command.split(' ').slice(1)
  const start = Object.keys(COMMANDS).find(key => `${words.join(' ')} `.startsWith(`${key} `))
  const rest = words.slice(start?.split(' ').length)
  const service = context.status.services.find(({ name }) => rest.includes(name))
  return start && COMMANDS[start](rest, { ...context, service })
}

/** The buttons that fix the problem that `text` describes. `fallback` is used if nothing better is known. */
export function Fixes({ text, status, refresh, fallback }) {
  const ask = (label, question, action) => html`<${ActionButton} ...${{ label, question, action, refresh }} />`
  // A command that must run elsewhere is followed by "on NODE".
  const commands = [...text.matchAll(/`(colla [^`]+)`(?: on ([\w-]+))?/g)].map(([, command, name]) =>
    ({ command, node: status.nodes.find(node => name ? node.name === name : node.me) }))
  const context = { text, status, ask }
  const byCommand = commands.map(({ command, node }) => node && !node.me
    ? html`<${AskMember} ...${{ node, status, command }} text=${text.replaceAll('`', '')} />`
    : fixCommand(command, { ...context, node })).filter(Boolean)
  const byPhrase = PHRASES.map(([pattern, fix]) => pattern.test(text) && fix(pattern.exec(text), context))
  const fixes = byCommand.length ? byCommand : byPhrase.filter(Boolean)
  if (fixes.length) return fixes
  const service = status.services.find(({ name }) => text.split(/[ :]/)[0] === name)
  if (commands.length && !fallback) {
    const { command } = commands[0]
    return html`<${ActionButton} label=${labels.copyCommand} done=${labels.copied(command)}
      action=${() => navigator.clipboard.writeText(command)} />`
  }
  return fallback || (service ? link(serviceHref(service.name), labels.open(service.name))
    : link('#/settings/nodes', labels.nodes))
}

/** A list of warnings with their fixes. Only the first few are shown at first, which keeps a page calm. */
export function GroupWarnings({ warnings, status, refresh, fallback }) {
  const all = [...new Set(warnings.filter(Boolean))].map(text => html`
    <${Warning} key=${text} text=${text}>
      ${!session.readOnly && html`<${Fixes} ...${{ text, status, refresh, fallback }} />`}<//>`)
  return html`${all.slice(0, SHOWN_MAX)}${all.length > SHOWN_MAX && html`
    <details class="more-warnings"><summary>${labels.more(all.length - SHOWN_MAX)}</summary>
      ${all.slice(SHOWN_MAX)}</details>`}`
}
