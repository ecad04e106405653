// The Nodes tab of the settings: the version and platform of each node, and the removal of a node.

import { encode } from './api.js'
import { Card, describeNodeStatus, Item, listOrEmpty, usePoll, Warning } from './components.js'
import { RemovalButton } from './removal.js'
import { list, texts } from './texts.js'
import { UpgradeNotice } from './upgrade.js'
import { html } from './vendor/preact-htm.js'
import { AskToUpgrade } from './warnings.js'

const labels = {
  title: 'Nodes and their versions',
  unknown: 'unknown version',
  behind: (nodes, newest) =>
    `${list(nodes)} ${nodes.length > 1 ? 'run' : 'runs'} an older version than ${newest}.`,
  hint: 'An administrator publishes a release with “colla upgrade”. Each node then installs it as its '
    + 'owner’s policy says. Remove a node only if it is lost, because a working node should leave by itself.',
}

const releaseOf = node => node.version.split('+')[0]
const compareVersions = (a, b) => a.localeCompare(b, 'en', { numeric: true })

export default function Nodes({ status, refresh }) {
  const [members] = usePoll('members')
  const me = listOrEmpty(members).find(member => member.me)
  const newest = status.nodes.map(releaseOf).sort(compareVersions).at(-1)
  const behind = status.nodes.filter(node => node.version && compareVersions(releaseOf(node), newest) < 0)
  const describe = node => [node.member, node.version ? `colla ${node.version}` : labels.unknown,
    node.platform, texts.nodeStatus.uptime(node.usually_on, node.is_answer_overridden),
    node.python && `Python ${node.python}`, describeNodeStatus(node)].filter(Boolean).join(' · ')
  const mayRemove = node => !node.me && (me?.role === 'administrator' || node.member === me?.name)
  return html`
    <${UpgradeNotice} ...${{ status, refresh }} />
    ${behind.length > 0 && html`<${Warning} text=${labels.behind(behind.map(node => node.name), newest)}>
      ${behind.map(node => html`<${AskToUpgrade} key=${node.node} ...${{ node, status }} />`)}<//>`}
    <${Card} title=${labels.title}>
      <ul class="list divided">${status.nodes.map(node => html`
        <${Item} key=${node.node} title=${node.name} detail=${describe(node)}>
          ${mayRemove(node) && html`
            <${RemovalButton} path=${`nodes/${encode(node.node)}`} name=${node.name} mayRetire
              refresh=${refresh} />`}
        <//>`)}</ul>
      <p class="muted">${labels.hint}</p>
    <//>`
}
