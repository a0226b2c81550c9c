// What the view says about the health of nodes, and about the future of their copies.
import { cluster, held, holders, loadOf, roleOf, type Node, type Range } from './cluster'
import { clock, count, number, sum } from './format'
import { isOrAre } from './parts/text'
import { moment } from './state'

export const holdOf = (node: Node) => cluster().operations.find(op => op.active && op.kind === 'hold' && op.nodes?.includes(node.id))
const copiesOn = (nodes: Node[]) => sum(nodes, n => held(n.piles.shards) + held(n.piles.ranges))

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

/** slowness returns why a node is slow. */
export const slowness = (node: Node) => loadOf(node)?.evidence ?? 'it lags behind the others'

/** brokenLinks returns the pairs of nodes that are both up, and of which the first does not hear the second. */
export function brokenLinks() {
  const { nodes, node } = cluster()
  return nodes.filter(n => !n.down).flatMap(n => (n.deaf ?? []).filter(id => node.get(id)?.down !== true && node.has(id)).map(id => [n.id, id]))
}
