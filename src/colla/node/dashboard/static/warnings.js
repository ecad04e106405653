// Warnings from the node, each with buttons that fix it.
//
// A warning is a sentence, and by convention it names the command that helps in backticks. `COMMANDS` maps
// such a command to the button that does the same, and `PHRASES` covers the warnings that name none.
// `tests/conventions/test_dashboard_warnings.py` lists the node's warnings with their buttons.
//
// Services and other members can influence the text. A button that changes something therefore asks first and
// says what it will do, and no command is offered for copying unless it matches `DELEGATED_COMMAND`.

import { encode, request, servicePath, session, updateContribution } from './api.js'
import { ActionButton, Copyable, Field, Form, isUp, serviceHref, Warning } from './components.js'
import { count, texts } from './texts.js'
import { html, useState } from './vendor/preact-htm.js'

const labels = {
  invite: 'Invite another node',
  inviteOwn: 'Invite a second node of mine',
  invited: 'Run this on the other computer. It lets one node join, so treat it like a password.',
  ask: member => `Ask ${member}`,
  confirmAsk: (member, text) => `Send this to ${member}? “${text}”`,
  asked: member => `The message was sent to ${member}.`,
  showCommand: node => `Show the command for ${node}`,
  dismiss: 'Dismiss',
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
  discard: 'Discard unsaved writes',
  confirmDiscard: service => `Restart ${service}? What it wrote since its volume became full is lost.`,
  scale: replicas => `Use ${replicas} volume replicas`,
  confirmScale: (service, replicas) => `Store the volume of ${service} on ${replicas} nodes?`,
  snapshot: 'Take a snapshot',
  confirmSnapshot: service => `Take a snapshot of ${service} now?`,
  changePort: 'Change the port',
  newPort: 'New port',
  chooseService: 'Choose one service',
  takeOwnership: 'Take ownership',
  confirmOwnership: service => `Become the owner of ${service}?`,
  release: 'Give up the name',
  confirmRelease: (service, host) => `Remove ${host} from ${service}?`,
  bind: 'Allow the name',
  confirmBind: (host, service) => `Let ${host} lead to ${service}?`,
  resize: 'Double its size',
  confirmResize: service => `Double the size limit of the volume of ${service}?`,
  disableBackups: 'Turn off its backups',
  confirmDisableBackups: service => `Stop making backups of ${service}? The existing ones are kept.`,
  rename: 'Rename',
  newName: service => `New name of ${service}`,
  upload: 'Upload it again',
  diskUsage: 'Show disk usage',
  archive: 'Archive this node',
  confirmArchive: 'Stop this node and archive its directory? With a new invite, it can join again.',
  open: service => `Open ${service}`,
  more: hidden => `Show ${count(hidden, 'more warning')}`,
}
/** The options of `colla node contribute` that warnings suggest, as `[field, label, question]`. */
const CONSENTS = {
  '--https': ['https', 'Allow HTTPS',
    'Open ports 80 and 443 of this computer to the Internet, also on the router?'],
  '--forwarding': ['forwarding', 'Allow forwarding',
    'Forward encrypted traffic between nodes that reach this node but not each other?'],
  '--egress': ['egress', 'Allow Internet access',
    'Let alerts, and the services that request it, reach the Internet from this computer?'],
  '--name-server': ['name_server', 'Be a name server',
    'Answer DNS queries from the Internet on port 53? This computer’s public address must never change.'],
  '--public-ports': ['public_ports', 'Allow public ports',
    'Open the TCP and UDP ports that the owners of the domains choose, also on the router?'],
}
const DELEGATED_COMMAND = new RegExp(
  `^colla (doctor|node logs|node contribute (${Object.keys(CONSENTS).join('|')}|--address ADDRESS))$`)
const CLOCK_COMMANDS = {
  linux: 'sudo timedatectl set-ntp true', macos: 'sudo sntp -sS time.apple.com', windows: 'w32tm /resync',
}
/** Warnings that stay although nothing is left to do, such as reports of past events, can be dismissed. */
const DISMISSIBLE = new RegExp([
  ' was corrupt ', 'Services are now available on port', '^This node cannot serve HTTPS', '^The LAN gateway ',
  '^The node (cannot|is not allowed to) (listen on port|be a name server)', '^The name server',
  '^The line works on ', 'the switch is under way', 'not yet up to date on ', 'waits for an acknowledgment',
].join('|'))
const SHOWN_MAX = 3

const link = (href, label) => html`<a class="button" href=${href}>${label}</a>`

/** Create an invite and show its command, for a problem that needs another computer. */
export const InviteButton = ({ ownNode = false }) => html`
  <${ActionButton} label=${ownNode ? labels.inviteOwn : labels.invite}
    action=${() => request('POST', 'invites', { own_node: ownNode })}
    done=${({ install, join_token }) => html`<span>${labels.invited}</span>
      <${Copyable} text=${install?.command || `echo ${join_token} | colla join`} />`} />`

/** For something that must be done on `node`: send `text` to its owner, or show `command` to the owner. */
export const AskMember = ({ node, status, text, command }) => node.member === status.node.member_name
  ? html`<${ActionButton} label=${labels.showCommand(node.name)} action=${() => command}
      done=${() => html`<${Copyable} text=${command} />`} />`
  : html`<${ActionButton} label=${labels.ask(node.member)} question=${labels.confirmAsk(node.member, text)}
      action=${() => request('POST', 'messages', { to: [node.member], text })}
      done=${labels.asked(node.member)} />`

export const AskToUpgrade = ({ node, status }) => html`
  <${AskMember} ...${{ node, status }} text=${labels.upgradeRequest(node.name)} command="colla upgrade" />`

/** Return the button for a command that must run on `node`, unless the command is unknown. */
function fixOnNode(node, command, { ask, delegate }) {
  if (!node || !DELEGATED_COMMAND.test(command)) return undefined
  const [field, label, question] = node.me && CONSENTS[command.split(' ').at(-1)] || []
  return field ? ask(label, question, () => updateContribution({ [field]: true })) : delegate(node, command)
}

/**
 * The fixes by the start of a command. Each gets the command's remaining words and a context, and returns
 * buttons, or nothing if it does not apply.
 */
const COMMANDS = {
  'alert': () => location.hash !== '#/settings/alerts' && link('#/settings/alerts', labels.alerts),
  'deploy': () => link('#/deploy', labels.redeploy),
  'object put': () => link('#/files', labels.upload),
  'node rm': () => link('#/settings/nodes', labels.nodes),
  'invite': (words, { status }) => status.node.joined
    && html`<${InviteButton} ownNode=${words.includes('--my-node')} />`,
  'member role': (_, { status, text }) => text.includes(`administrator, ${status.node.member_name}.`) && html`
    ${status.nodes.some(node => node.member !== status.node.member_name) && link('#/members', labels.roles)}
    <${InviteButton} ownNode />`,
  'domain': () => location.hash !== '#/settings/domains' && link('#/settings/domains', labels.domains),
}

/**
 * The same for commands about a service, which also get its `name` and its API `path`. `ifAllowed` returns
 * its argument to a member who may change the service, and to others a button that asks the owner.
 */
const SERVICE_COMMANDS = {
  'why': (_, { name }) => link(serviceHref(name), labels.why),
  'logs': (_, { name }) => link(serviceHref(name, 'logs'), texts.service.showLogs),
  'secret set': (_, { name, ifAllowed }) =>
    ifAllowed(link(serviceHref(name, 'variables'), labels.setSecrets)),
  'backup disable': (_, { name, path, ask }) => ask(labels.disableBackups, labels.confirmDisableBackups(name),
    () => request('DELETE', `${path}/backup-schedule`)),
  'backup': (_, { name }) => link(serviceHref(name, 'backups'), labels.backups),
  'restart': (_, { name, path, text, ask, ifAllowed }) => {
    const [label, question] = text.includes('discard the unsaved writes')
      ? [labels.discard, labels.confirmDiscard] : [labels.restart, labels.confirmRestart]
    return ifAllowed(ask(label, question(name), () => request('POST', `${path}/restart`)))
  },
  'service transfer': (_, { name, path, ask }) =>
    ask(labels.takeOwnership, labels.confirmOwnership(name), () => request('POST', `${path}/owner`, {})),
  'service rename': (_, { name, path, refresh, ifAllowed }) => ifAllowed(html`
    <${Form} class="inline" submit=${labels.rename} refresh=${refresh}
      action=${fields => request('POST', `${path}/name`, fields)}>
      <${Field} label=${labels.newName(name)} name="name" required maxlength="63" /><//>`),
  'service release': ([, host], { name, path, ask, ifAllowed }) => host && ifAllowed(ask(labels.release,
    labels.confirmRelease(name, host), () => request('DELETE', `${path}/domains/${encode(host)}`))),
  'domain bind': ([host], { name, text, ask, askMember }) =>
    askMember(/the domain belongs to (\S+),/.exec(text)?.[1]) || ask(labels.bind,
      labels.confirmBind(host, name), () => request('POST', 'hosts', { host, service: name })),
  'volume resize': (_, { name, path, ask, ifAllowed, volume }) => volume
    && ifAllowed(ask(labels.resize, labels.confirmResize(name),
      () => request('POST', `${path}/volume/resize`, { size_bytes: 2 * volume.max_size_bytes }))),
  'volume scale': ([, replicas], { name, path, ask, ifAllowed, volume }) => replicas > volume?.replicas
    && ifAllowed(ask(labels.scale(replicas), labels.confirmScale(name, replicas),
      () => request('POST', `${path}/scale`, { replicas: Number(replicas) }))),
}

/** Return the node that is called `name`, or this node if there is no name. */
const findNode = ({ nodes }, name) => nodes.find(node => name ? node.name === name : node.me)

/** The fixes of warnings whose commands have none, by a pattern of their text. */
const PHRASES = [
  [/^(\S+) runs an? (older|newer) version/, ([, name, age], { status }) => {
    const node = findNode(status, age === 'older' && name)
    return node && html`<${AskToUpgrade} ...${{ node, status }} />`
  }],
  [/^This node cannot install colla| was corrupt /,
    (_, { status, delegate }) => delegate(findNode(status), 'colla doctor')],
  [/(majority|quorum) of its volume replicas|a second node has caught up/,
    () => link('#/settings/nodes', labels.nodes)],
  // Another node helps only if the service asks for a second volume replica.
  [/only one disk/, (_, context) => context.subject
    && fixCommand(`colla volume scale ${context.subject.name} 2`, context) || html`<${InviteButton} />`],
  [/needs three nodes|needs \d+ online nodes|three nodes that|no quorum|no other node/i,
    () => html`<${InviteButton} />`],
  [/nodes have stored the volume|has two voters/, () => html`<${InviteButton} />`],
  [/^The installer for \S+ could not be fetched/, () => html`<${InviteButton} />`],
  [/Run `make bundle`/, (_, { status, delegate }) => delegate(findNode(status), 'make bundle')],
  [/cannot run on .* built for|are lost on every deploy|Deploy it with|List them in `exclude`/,
    () => link('#/deploy', labels.redeploy)],
  [/but it has no primary/, (_, { subject }) => subject && link(serviceHref(subject.name), labels.why)],
  [/The latest snapshot of \S+ could not be stored/, (_, { subject, ask }) => subject?.can_modify
    && ask(labels.snapshot, labels.confirmSnapshot(subject.name),
      () => request('POST', `${servicePath(subject.name)}/snapshots`))],
  // The node tries its usual port again when it starts.
  [/Services are now available on port/,
    (_, { status, delegate }) => delegate(findNode(status), 'colla down\ncolla up --detach')],
  [/^This node cannot serve HTTPS|^The node (cannot|is not allowed to) listen on port|^The name server/,
    () => location.hash !== '#/settings/domains' && link('#/settings/domains', labels.domains)],
  [/^The LAN gateway cannot accept/, (_, { status, refresh }) => status.node.contribution.gateway && html`
    <${Form} class="inline" submit=${labels.changePort} refresh=${refresh} action=${({ port }) =>
      updateContribution(({ gateway }) => ({ gateway: gateway.replace(/\d+$/, port) }))}>
      <${Field} label=${labels.newPort} name="port" type="number" min="1024" max="65535" required /><//>`],
  [/create a token that opens nothing else/, () => html`<button type="button"
    onClick=${() => document.querySelector('#new-token select').focus()}>${labels.chooseService}</button>`],
  [/^(\S+): concurrent changes/, ([, name]) => link(serviceHref(name, 'versions'), labels.versions)],
  [/^The last writes of (\S+) were not/, ([, name]) => link(serviceHref(name), labels.open(name))],
  [/^(\S+): (Its backup|\d+ scheduled backups|Your nodes cannot share the backup)/,
    ([, name]) => link(serviceHref(name, 'backups'), labels.backups)],
  [/send to \S+ now/, () => link('#/settings/alerts', labels.alerts)],
  [/^This node's disk is full/, () => link('#/settings/usage', labels.diskUsage)],
  [/^The disk of (\S+) is full/,
    ([, name], context) => fixOnNode(findNode(context.status, name), 'colla doctor', context)],
  [/^(?:This node's clock|The clock of (\S+)) is /, ([, name], { status, delegate }) => {
    const node = findNode(status, name)
    return node && delegate(node, CLOCK_COMMANDS[node.platform.split('-')[0]] || CLOCK_COMMANDS.linux)
  }],
  [/^There is no link between (\S+) and ([\w-]+)/, ([, ...pair], context) => {
    const others = context.status.nodes.filter(node => isUp(node) && !pair.includes(node.name))
    return fixOnNode(others.find(node => node.me) || others[0], 'colla node contribute --forwarding', context)
  }],
  [/Ask (\S+) to run \S+ group recovery export/, ([, member], { status, delegate }) => {
    const node = status.nodes.find(one => one.member === member)
    return node && delegate(node, 'colla group recovery export FILE')
  }],
  // A node that still has a peer is in the group, whatever a warning claims.
  [/^(This node no longer belongs|This node could not join|The group does not know)/, (_, { status, ask }) =>
    !(status.node.joined && status.nodes.some(node => !node.me && node.status === 'online'))
    && ask(labels.archive, labels.confirmArchive,
      () => request('POST', 'leave', { archive_directory: true, force: true, skip_drain: true }))],
]

function fixCommand(command, context) {
  const words = command.split(' ').slice(1)
  const apply = (table, describe) => {
    const start = Object.keys(table).find(key => `${words.join(' ')} `.startsWith(`${key} `))
    const rest = start && words.slice(start.split(' ').length), more = rest && describe(rest)
    return more && table[start](rest, { ...context, ...more })
  }
  const describeService = rest => {
    const service = context.status.services.find(({ name }) => rest.includes(name))
      || rest[0] === 'SERVICE' && context.subject
    const { name, owner, specification } = service || {}
    const ifAllowed = fix => !service.can_modify && context.askMember(owner) || fix
    return service && { name, path: servicePath(name), volume: specification.volume, ifAllowed }
  }
  return apply(SERVICE_COMMANDS, describeService) || apply(COMMANDS, () => ({}))
}

/**
 * The buttons that fix the problem that `text` describes. `service` is the one that it is about, if it does
 * not say so. If no fix is known, `fallback` is shown, or else a link and a button that calls `dismiss`.
 */
export function Fixes({ text, status, refresh, service, fallback, dismiss }) {
  const subject = service || status.services.find(({ name }) => text.split(/[ :]/)[0] === name)
  const delegate = (node, command) => node
    && html`<${AskMember} ...${{ node, status, command }} text=${text.replaceAll('`', '')} />`
  // Several commands of one warning may need the same member, who is asked only once.
  const requests = new Map()
  const askMember = member => requests.set(member, requests.get(member) || member !== status.node.member_name
    && delegate(status.nodes.find(node => node.member === member))).get(member)
  const context = {
    text, status, refresh, subject, delegate, askMember,
    ask: (label, question, action) => html`<${ActionButton} ...${{ label, question, action, refresh }} />`,
  }
  // A command that must run elsewhere is followed by "on NODE".
  const byCommand = [...text.matchAll(/`(colla [^`]+)`(?: on ([\w-]+))?/g)].map(([, command, name]) =>
    fixOnNode(findNode(status, name), command, context) || fixCommand(command, context)).filter(Boolean)
  const byPhrase = PHRASES.map(([pattern, fix]) => pattern.test(text) && fix(pattern.exec(text), context))
  const fixes = [...new Set(byCommand.length ? byCommand : byPhrase.filter(Boolean))]
  const dismissButton = dismiss && html`<button type="button" onClick=${dismiss}>${labels.dismiss}</button>`
  if (dismiss && DISMISSIBLE.test(text)) return [...fixes, dismissButton]
  if (fixes.length) return fixes
  // This remains for the text of another version of colla, and for text that a service has influenced.
  return fallback || html`
    ${subject ? link(serviceHref(subject.name), labels.open(subject.name))
      : link('#/settings/nodes', labels.nodes)}
    ${dismissButton}`
}

/**
 * A list of warnings with their fixes. Only the first few are shown at first, which keeps a page calm.
 * Some warnings only report a past event. A dismissal lasts until the browser tab or the node is closed.
 */
export function GroupWarnings({ warnings, status, ...props }) {
  const [, redraw] = useState(null)
  const keyOf = text => `dismissed ${status.node.pid} ${text}`
  const dismiss = text => { sessionStorage.setItem(keyOf(text), 'yes'); redraw(text) }
  const all = [...new Set(warnings)].filter(text => text && !sessionStorage.getItem(keyOf(text)))
    .map(text => html`<${Warning} key=${text} text=${text}>
      <${Fixes} ...${{ text, status, ...props }} dismiss=${() => dismiss(text)} /><//>`)
  return html`${all.slice(0, SHOWN_MAX)}${all.length > SHOWN_MAX && html`
    <details class="more-warnings"><summary>${labels.more(all.length - SHOWN_MAX)}</summary>
      ${all.slice(SHOWN_MAX)}</details>`}`
}
