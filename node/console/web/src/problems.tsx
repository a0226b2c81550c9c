// What needs a person. Each problem says since when, why, what Cairn does next, and where to look.
import type { ComponentChildren } from 'preact'
import { cluster, held, holders, isAlone, lacksCopies, loadOf, noun, outOfSync, roleOf, type Node, type Range } from './cluster'
import { clock, count, duration, number, sentence, sum } from './format'
import { Action } from './parts/Action'
import { Command } from './parts/common'
import type { MarkKind } from './parts/Mark'
import { elapsed, isOrAre, nodeList, nodePath, rangePath, verb } from './parts/text'
import { racks } from './picture/rows'
import { hold } from './plans'
import { href, moment } from './state'

export interface Problem {
  mark: MarkKind
  title: ComponentChildren
  text: string
  actions?: ComponentChildren
  children?: ComponentChildren
}

const link = (path: string, text: string, params?: Record<string, string>) => <a class="go" href={href(path, params)}>{text}</a>
const evidence = (node: Node) => link(nodePath(node.name), 'Show the evidence')
const holdOf = (node: Node) => cluster().operations.find(op => op.active && op.kind === 'hold' && op.nodes?.includes(node.id))
const copiesOn = (nodes: Node[]) => sum(nodes, n => held(n.piles.shards) + held(n.piles.ranges))

/** subject names ranges of one kind, for the start of a sentence. */
const subject = (ranges: Range[]) => (ranges.length === 1 ? `r${ranges[0].id}` : count(ranges.length, noun(ranges[0].kind)))

/** problems returns the worst first. */
export function problems(): Problem[] {
  const { nodes, info } = cluster()
  if (!info?.reporter && nodes.some(n => n.down)) return [noMajority()]
  return [...unserved(), ...alarms(), ...exposed(), ...downNodes(), ...nodes.flatMap(sickNode),
    ...nodes.flatMap(warnings), ...cutLinks(), ...misplaced(), ...operations(), ...drift(), ...wrongClocks()]
}

function noMajority(): Problem {
  const silent = cluster().nodes.filter(n => n.down)
  return {
    mark: 'dead',
    title: `${nodeList(silent.map(n => n.id))} ${verb(silent.length === 1 ? 'has' : 'have')} been silent for ${elapsed(silent[0].since)}`,
    text: 'Either they are down, or the network between them and this node is cut. If they hear each other, they may serve without this side.',
    children: (
      <ol class="do">
        <li>Ask the other side: <Command text={`cairn node ls --host ${silent[0].address}`} /></li>
        <li>If it answers, mend the network. If not, start the nodes.</li>
        <li>Only if their disks are gone for good: <Command text="cairn recover --help" /></li>
        <li>For a report, which needs no majority: <Command text="cairn debug bundle" /></li>
      </ol>
    ),
  }
}

function unserved(): Problem[] {
  const groups = Map.groupBy(cluster().troubled.filter(r => !r.served), r => `${r.kind} ${r.live < r.quorum} ${lacksCopies(r)}`)
  return [...groups.values()].map(ranges => {
    const [first] = ranges
    const missing = [...new Set(ranges.flatMap(r => r.voters))].filter(id => !cluster().node.get(id)?.up)
    return {
      mark: 'dead',
      title: `${subject(ranges)} ${isOrAre(ranges.length)} not served`,
      text: first.live < first.quorum ? `Too few copies answer. Bring back ${nodeList(missing)}.`
        : lacksCopies(first) ? `Too few of the copies that are in sync answer. Bring back ${nodeList(missing)}.`
        : 'No copy leads. An election usually takes less than a second.',
      actions: link(rangePath(first), ranges.length > 1 ? 'Show one' : 'Show why'),
    }
  })
}

/** exposed finds the shards that are served, but are overloaded, or less safe than their number of voters suggests. */
function exposed(): Problem[] {
  const report = (applies: (r: Range) => boolean, what: string, text: (first: Range) => string): Problem[] => {
    const ranges = cluster().troubled.filter(r => r.served && applies(r))
    if (ranges.length === 0) return []
    const one = ranges.length === 1
    return [{
      mark: 'stuck',
      title: `${subject(ranges)} ${verb(one ? 'has' : 'have')} ${what}`,
      text: text(ranges[0]),
      actions: link(rangePath(ranges[0]), one ? 'Show its copies' : 'Show one'),
    }]
  }
  return [
    ...report(isAlone, 'only one copy in sync', r => `Do not stop ${nodeList(r.inSync!)}: no other copy can take over.`),
    ...report(r => !isAlone(r) && outOfSync(r).length > 0, 'a copy that is not in sync', () => 'It cannot take over until it has caught up.'),
    ...report(r => r.sharedZone !== undefined, 'a witness in the zone of a copy', r => `A failure of ${r.sharedZone} would stop both.`),
    ...report(r => r.hot === true, 'a load that splits cannot spread', r => `Cache or spread the requests for the keys ${r.span}, or raise split_load.`),
  ]
}

function alarms(): Problem[] {
  return (cluster().info?.alarms ?? []).map(alarm => ({
    mark: 'dead',
    title: alarm === 'NOSPACE' ? `Puts ${verb('are')} refused: a store ${verb('has')} exceeded its quota` : `Writes ${verb('are')} refused: alarm ${alarm}`,
    text: alarm === 'NOSPACE' ? 'Run etcdctl compact and etcdctl defrag --cluster, then disarm the alarm.' : 'Run cairn debug check, then disarm the alarm.',
    actions: <Command text="etcdctl alarm disarm" />,
  }))
}

/** FULL_DISK is in percent, as in cairn status. */
const FULL_DISK = 80

/** clues says what is known about why a node is down. */
function clues(node: Node) {
  const disk = loadOf(node)?.disk ?? 0
  return [
    node.unreachable && sentence(node.unreachable),
    disk >= FULL_DISK && `Its disk was ${number(disk)} % full.`,
    'If its process has ended, the last line of its log says why.',
  ].filter(Boolean).join(' ')
}

/** hasSpareNode reports whether any copy on the given nodes has a node to go to. Constraints may still exclude that node. */
function hasSpareNode(nodes: Node[]) {
  const targets = cluster().nodes.filter(n => n.up && n.state === 'active' && !n.draining)
  const fits = (r: Range, from: Node, to: Node) =>
    !holders(r).includes(to.id) && (r.kind === 'ranges' || roleOf(r, from.id) === 'witness' || to.groups?.includes(r.keyspace))
  return nodes.some(from => [...from.piles.shards.cut, ...from.piles.ranges.cut].some(r => targets.some(to => fits(r, from, to))))
}

/** outlook says what happens to the copies of nodes that are down. */
export function outlook(nodes: Node[]) {
  const copies = copiesOn(nodes)
  const failsAt = (nodes[0].since ?? 0) + (cluster().info?.failedAfter ?? 0)
  if (copies === 0) return 'No copy is left there. Start it again, or remove it for good with cairn node rm.'
  if (!hasSpareNode(nodes)) return `No other node can take its ${count(copies, 'copy', 'copies')}. Start it again, or add a node.`
  const waiting = holdOf(nodes[0])
  if (waiting) return `Nothing is rebuilt before ${clock(waiting.until!)}, because of operation ${waiting.id}.`
  if (nodes[0].state === 'failed') return `Cairn rebuilds its copies on other nodes where it can; ${number(copies)} ${isOrAre(copies)} still to be rebuilt.`
  return failsAt > moment() ? `Unless it is back by ${clock(failsAt)}, Cairn rebuilds its ${count(copies, 'copy', 'copies')} on other nodes where it can.` : ''
}

function downNodes(): Problem[] {
  return [...racks(cluster().nodes)].flatMap(([rack, members]): Problem[] => {
    const down = members.filter(n => n.down)
    if (down.length > 2 && down[0].rack) {
      return [{
        mark: 'cut',
        title: <>Rack {rack} {verb('is')} silent: {down.length} of {members.length} nodes, for {elapsed(down[0].since)}</>,
        text: `Look at its power and its switch first. ${outlook(down)}`,
        actions: link('nodes', 'Show the rack', { at: rack }),
      }]
    }
    return down.map(n => ({
      mark: n.state === 'failed' ? 'dead' : 'cut',
      title: n.state === 'failed' ? `n${n.id} failed ${elapsed(n.since)} ago` : `n${n.id} ${verb('has')} not been heard for ${elapsed(n.since)}`,
      text: `${clues(n)} ${outlook([n])}`,
      actions: <>{n.state === 'suspect' && !holdOf(n) && <Action plan={hold(n)} />}{evidence(n)}</>,
    }))
  })
}

/** slowness returns why a node is slow, without the duration, which the page counts itself. */
export const slowness = (node: Node) => loadOf(node)?.evidence?.replace(/, for [\d.hms]+/g, '') ?? 'it lags behind the others'

function sickNode(n: Node): Problem[] {
  if (n.down) return []
  if (n.slow) return [{ mark: 'stuck', title: `n${n.id} ${verb('is')} slow: ${slowness(n)}`, text: `For ${elapsed(n.since)}. Cairn moves its leaders away first, and its copies later.`, actions: evidence(n) }]
  if (n.failovers && !n.problem) {
    const text = `It ${n.failovers}. ${sentence(n.remedy ?? '')}`
    return [{ mark: 'stuck', title: `n${n.id} ${verb('has')} frequent failovers`, text, actions: evidence(n) }]
  }
  return n.problem ? [{ mark: 'stuck', title: `The database on n${n.id} ${verb('has')} a problem`, text: sentence(n.problem), actions: evidence(n) }] : []
}

/** warnings returns the problems that a node has found itself. */
function warnings(n: Node): Problem[] {
  return (n.warnings ?? []).map(w => ({
    mark: 'stuck', title: `${w.subject ? `${w.subject} on ` : ''}n${n.id}: ${w.cause}`, text: `Next: ${w.next}.`, actions: evidence(n),
  }))
}

/** brokenLinks returns the pairs of nodes that are both up, and of which the first does not hear the second. */
export function brokenLinks() {
  const { nodes, node } = cluster()
  return nodes.filter(n => !n.down).flatMap(n => (n.deaf ?? []).filter(id => node.get(id)?.down !== true && node.has(id)).map(id => [n.id, id]))
}

function cutLinks(): Problem[] {
  const links = brokenLinks()
  if (links.length === 0) return []
  const [[from, to]] = links
  const mutual = links.some(([a, b]) => a === to && b === from)
  const others = links.length - (mutual ? 2 : 1)
  return [{
    mark: 'cut',
    title: (mutual ? `n${from} and n${to} ${verb('do')} not hear each other` : `n${from} ${verb('does')} not hear n${to}`) + (others ? `; ${count(others, 'more link')} ${isOrAre(others)} cut` : ''),
    text: 'Both count as up, so look at the network between them. Cairn moves no copies for this.',
    actions: link('nodes', 'Show who hears whom'),
  }]
}

function wrongClocks(): Problem[] {
  return cluster().nodes.filter(n => n.clock).map(n => ({
    mark: 'stuck',
    title: `The clock of n${n.id} ${verb('is')} ${duration(Math.abs(n.clock!) * 1000)} ${n.clock! > 0 ? 'ahead of' : 'behind'} the others`,
    text: 'Set it (NTP). Leases and consistency do not depend on it; event times, certificates and compaction do.',
  }))
}

function misplaced(): Problem[] {
  const ranges = cluster().troubled.filter(r => r.served && (r.stuck || r.violates))
  return [...Map.groupBy(ranges, r => `${r.kind} ${r.violates}`).values()].flatMap(group => {
    const first = group.find(r => r.stuck)
    if (!first) return [] // they only wait for their turn
    const one = group.length === 1
    return {
      mark: 'stuck',
      title: first.violates ? `${subject(group)} ${verb(one ? 'does' : 'do')} not meet the constraint ${first.violates}` : `${subject(group)} ${verb('cannot')} move`,
      text: sentence(first.stuck!),
      actions: link(rangePath(first), one ? 'Show why' : `Show why, for ${first.name}`),
    }
  })
}

function operations(): Problem[] {
  return cluster().operations.filter(op => op.state === 'paused' && op.rollout?.failure).map(op => ({
    mark: 'stuck', title: `The rollout in operation ${op.id} ${verb('has')} failed, and waits for you`, text: sentence(op.rollout!.failure!),
    actions: link(`operations/${op.id}`, 'Resume it or roll back'),
  }))
}

function drift(): Problem[] {
  return cluster().documents.flatMap(({ name }): Problem[] => {
    const differing = cluster().nodes.filter(n => n.documents?.some(d => d.name === name && d.differences))
    if (differing.length === 0) return []
    return [{
      mark: 'stuck', title: `The settings on ${nodeList(differing.map(n => n.id))} differ from the document ${name}`,
      text: 'Cairn undoes that only with the next version or restart.', actions: link(`configuration/${name}`, 'Show the differences'),
    }]
  })
}
