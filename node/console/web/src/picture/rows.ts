// A row of the picture, of the table of nodes and of the matrix is a node or, where there are many, a rack.
import { cluster, emptyPiles, held, isLeaving, PILES, type Kind, type Node, type Pile, type Piles } from '../cluster'
import { count, sum } from '../format'
import { elapsed, nodePath } from '../parts/text'
import { href, param, state } from '../state'

const MOST_ROWS = 48
const RACK_SIZE = 32 // of the groups that stand in for racks if nodes name none

export interface Row {
  name: string
  detail: string
  href: string
  zone: string
  nodes: Node[]
  isRack: boolean
}

export type Note = [mark: Pile, text: string]

/** racks groups nodes by a name that is unique in the cluster. */
export function racks(nodes: Node[]) {
  const inZones = Map.groupBy(nodes, n => n.zone)
  const zonesOf = Map.groupBy([...inZones.values()].flatMap(zone => [...new Set(zone.map(n => n.rack))]), rack => rack)
  const all = new Map<string, Node[]>()
  for (const zone of inZones.values()) {
    for (const [rack, members] of Map.groupBy(zone, n => n.rack)) {
      if (rack) all.set(zonesOf.get(rack)!.length > 1 ? `${members[0].zone.split(' ').at(-1)}/${rack}` : rack, members)
      else for (let i = 0; i < members.length; i += RACK_SIZE) all.set(`${members[i].name}…`, members.slice(i, i + RACK_SIZE))
    }
  }
  return all
}

function nodeRows(nodes: Node[]): Row[] {
  const grouped = nodes.length >= 3 * new Set(nodes.map(n => n.zone)).size // otherwise a zone's name has no room beside its rows
  return nodes.map(n => ({
    name: n.name, detail: grouped ? n.rack : `${n.zone} ${n.rack}`.trim(), href: href(nodePath(n.name)), zone: grouped ? n.zone : '', nodes: [n], isRack: false,
  }))
}

/** shownRows returns the rows of all nodes, or of those in the rack that the address names. */
export function shownRows(): Row[] {
  const { nodes } = cluster()
  if (param('at')) return nodeRows(racks(nodes).get(param('at')) ?? [])
  if (nodes.length <= MOST_ROWS) return nodeRows(nodes)
  const page = state.path[0] === 'nodes' ? 'nodes' : 'shards'
  return [...racks(nodes)].map(([name, members]) => (
    { name, detail: count(members.length, 'node'), href: href(page, { at: name, if: param('if') }), zone: members[0].zone, nodes: members, isRack: true }
  ))
}

/** neighbours returns the rows to compare some nodes with: all if they are few, otherwise those of the same rack. */
export function neighbours(ids: number[]): Row[] {
  const { nodes } = cluster()
  return nodeRows(nodes.length <= MOST_ROWS ? nodes : [...racks(nodes).values()].find(rack => rack.some(n => ids.includes(n.id))) ?? [])
}

export function pilesOf(row: Row, kind: Kind): Piles {
  const piles = emptyPiles()
  for (const pile of PILES) piles[pile] = piles[pile].concat(...row.nodes.map(n => n.piles[kind][pile]))
  return piles
}

/** fairShares returns, by zone, how many copies each node would have if all were equal. */
export function fairShares(kind: Kind) {
  const zones = Map.groupBy(cluster().nodes, n => n.zone)
  return new Map([...zones].map(([zone, nodes]) => {
    const takers = nodes.filter(n => takesCopies(n, kind)).length
    return [zone, takers > 1 ? sum(nodes, n => held(n.piles[kind])) / takers : 0]
  }))
}

export const takesCopies = (node: Node, kind: Kind) => !isLeaving(node) && node.state !== 'failed' && (kind === 'ranges' || node.groups !== undefined)

export function nodeNote(node: Node): Note | undefined {
  if (node.stopped) return ['cut', 'would be stopped']
  if (node.state === 'failed') return ['dead', `failed ${elapsed(node.since)} ago`]
  if (node.down) return ['cut', `not heard for ${elapsed(node.since)}`]
  if (node.slow) return ['stuck', `slow for ${elapsed(node.since)}`]
  if (node.problem) return ['stuck', 'its database has a problem']
  if (isLeaving(node)) return ['out', `leaving: ${held(node.piles.shards) + held(node.piles.ranges)} to go`]
  if (node.draining) return ['out', node.piles.shards.lead.length + node.piles.ranges.lead.length > 0 ? 'draining' : 'drained']
  if (node.cordoned) return ['out', 'cordoned']
  if (node.state === 'joining') return ['in', 'joining']
}

export function rowNote({ nodes, isRack }: Row): Note | undefined {
  if (!isRack) return nodeNote(nodes[0])
  const out = nodes.filter(n => !n.up)
  if (out.length > 1) return ['cut', `${out.length} of ${nodes.length} ${out.some(n => n.stopped) ? 'would be out' : 'not heard'}`]
  const odd = out[0] ?? nodes.find(nodeNote)
  return odd && [nodeNote(odd)![0], `${odd.name}: ${nodeNote(odd)![1]}`]
}
