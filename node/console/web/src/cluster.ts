// The cluster as the pages see it: the entries of the view, linked to each other, with every copy in one pile of its node.
import { idsParam, state } from './state'
import type { Entries } from './view'

/** PILES are the states of a copy, in the order in which the picture draws them. Each has a mark, which also stands beside text. */
export const PILES = ['lead', 'copy', 'observer', 'witness', 'dead', 'stuck', 'in', 'out', 'cut'] as const
export type Pile = (typeof PILES)[number]
export type Piles = Record<Pile, Range[]>
export type Kind = 'shards' | 'ranges'

export type Node = Entries['node'] & {
  id: number
  zone: string
  /** rack is empty if the node has none. */
  rack: string
  /** stopped is set in a what-if. */
  stopped: boolean
  up: boolean
  piles: Record<Kind, Piles>
}

export type Range = Entries['range'] & {
  id: number
  name: string
  kind: Kind
  /** live counts the voters on nodes that are up. */
  live: number
  quorum: number
  served: boolean
}

export type Operation = Entries['operation'] & { id: number; active: boolean }
export type Problem = Entries['problem']
export type Document = Entries['document'] & { name: string }

export interface Cluster {
  /** info is missing for a moment of which nothing is known. */
  info?: Entries['cluster']
  nodes: Node[]
  node: Map<number, Node>
  range: Map<number, Range>
  shards: Range[]
  ranges: Range[]
  /** troubled has the shards and ranges that are not as they should be. */
  troubled: Range[]
  operations: Operation[]
  documents: Document[]
  /** problems has the worst first. If there are very many, info.problems counts more. */
  problems: Problem[]
  /** promises has those that are not kept first. It is empty for moments at which no page was open. */
  promises: Entries['promise'][]
}

const collator = new Intl.Collator('en', { numeric: true })
let cached: { timeline: unknown; key: string; cluster: Cluster } | undefined

/** cluster returns the cluster at the moment, and under the assumptions, that the address asks for. */
export function cluster(): Cluster {
  const { timeline } = state
  const stopped = idsParam('if')
  const key = `${timeline.version} ${stopped}`
  if (cached?.timeline !== timeline || cached.key !== key) cached = { timeline, key, cluster: build(timeline.entries, new Set(stopped)) }
  return cached.cluster
}

export const emptyPiles = (): Piles => ({ lead: [], copy: [], observer: [], witness: [], dead: [], stuck: [], in: [], out: [], cut: [] })
export const held = (piles: Piles) => PILES.reduce((total, pile) => total + (pile === 'in' ? 0 : piles[pile].length), 0)
export const isLeaving = (node?: Node) => node?.state === 'leaving'
export const loadOf = (node: Node) => state.timeline.get('load', node.id)
export const usageOf = (range: Range) => state.timeline.get('usage', range.id)
export const nodeName = (id: number) => cluster().node.get(id)?.name ?? `n${id}`
export const noun = (kind: Kind) => (kind === 'shards' ? 'shard' : 'metadata range')
/** mainKind is what the picture shows unless the operator chooses. */
export const mainKind = (): Kind => (cluster().shards.length > 0 ? 'shards' : 'ranges')

/** holders returns the nodes of all replicas of a range. */
export const holders = (r: Range) => (r.learners || r.observers ? [...r.voters, ...(r.learners ?? []), ...(r.observers ?? [])] : r.voters)
export const roleOf = (r: Range, node: number) => (r.witnesses?.includes(node) ? 'witness' : r.observers?.includes(node) ? 'observer' : undefined)
/** outOfSync returns the nodes of the voting copies that are missing from the shard's in-sync set. */
export const outOfSync = (r: Range) => (r.inSync ? r.voters.filter(id => !r.inSync!.includes(id) && !roleOf(r, id)) : [])
export const isAlone = (r: Range) => r.inSync?.length === 1 && r.voters.length > 1
/** lacksCopies reports whether too few in-sync copies are up for a write. A majority of the voters does not help then. */
export const lacksCopies = (r: Entries['range'], isUp = (id: number) => cluster().node.get(id)?.up) =>
  r.inSync !== undefined && r.inSync.filter(isUp).length < (r.minCopies ?? 1)

/** pileOf returns the state of a range's copy on a node. */
export function pileOf(range: Range, node?: Node): Pile {
  if (!node?.up) return 'cut'
  if (range.learners?.includes(node.id)) return 'in'
  if (!range.served) return 'dead'
  if (range.stuck && (range.violates || isLeaving(node) || node.draining)) return 'stuck'
  if (range.leader === node.id) return 'lead'
  return isLeaving(node) ? 'out' : roleOf(range, node.id) ?? 'copy'
}

function build(entries: Map<string, unknown>, stopped: Set<number>): Cluster {
  const c: Cluster = {
    info: entries.get('cluster') as Entries['cluster'],
    nodes: [], node: new Map(), range: new Map(), shards: [], ranges: [], troubled: [], operations: [], documents: [], problems: [], promises: [],
  }
  const ranges: [number, Entries['range']][] = []
  for (const [key, entry] of entries) {
    const slash = key.indexOf('/')
    const kind = key.slice(0, slash)
    const id = key.slice(slash + 1)
    if (kind === 'range') ranges.push([Number(id), entry as Entries['range']])
    if (kind === 'node') c.node.set(Number(id), newNode(Number(id), entry as Entries['node'], stopped.has(Number(id))))
    if (kind === 'problem') c.problems[Number(id)] = entry as Problem
    if (kind === 'promise') c.promises[Number(id)] = entry as Entries['promise']
    if (kind === 'document') c.documents.push({ ...(entry as Entries['document']), name: id })
    if (kind === 'operation') {
      const op = entry as Entries['operation']
      c.operations.push({ ...op, id: Number(id), active: op.state === 'running' || op.state === 'paused' })
    }
  }
  c.nodes = [...c.node.values()].sort((a, b) => collator.compare(a.zone, b.zone) || collator.compare(a.rack, b.rack) || collator.compare(a.name, b.name))
  c.operations.sort((a, b) => b.id - a.id)
  c.documents.sort((a, b) => collator.compare(a.name, b.name))
  ranges.sort(([a], [b]) => a - b) // this sorts the shards of a group too, unless they have split
  for (const [id, entry] of ranges) addRange(c, id, entry)
  return c
}

function newNode(id: number, entry: Entries['node'], stopped: boolean): Node {
  const tiers = (entry.locality ?? []).map(tier => tier.split('='))
  const outer = tiers.filter(([key]) => key !== 'rack')
  return {
    ...entry, id, stopped,
    zone: outer.length > 0 ? `${outer.at(-1)![0]} ${outer.map(([, value]) => value).join('/')}` : '',
    rack: tiers.find(([key]) => key === 'rack')?.[1] ?? '',
    up: !entry.down && !stopped,
    piles: { shards: emptyPiles(), ranges: emptyPiles() },
  }
}

function addRange(c: Cluster, id: number, entry: Entries['range']) {
  const kind = entry.shard === undefined ? 'ranges' : 'shards'
  const live = entry.voters.reduce((n, voter) => n + Number(c.node.get(voter)?.up ?? false), 0)
  const quorum = (entry.voters.length >> 1) + 1
  // A shard needs its recorded leader. The leader of another range may only be unknown here, and one that a what-if stops would be replaced.
  const leader = c.node.get(entry.leader ?? 0)
  const served = live >= quorum && !lacksCopies(entry, node => c.node.get(node)?.up)
    && (kind === 'ranges' || entry.upstream !== undefined || (leader !== undefined && !leader.down))
  const range: Range = {
    keyspace: entry.keyspace, shard: entry.shard, start: entry.start, voters: entry.voters, learners: entry.learners, epoch: entry.epoch,
    paused: entry.paused, constraints: entry.constraints, violates: entry.violates, stuck: entry.stuck, // not spread, which is ten times slower
    witnesses: entry.witnesses, observers: entry.observers, inSync: entry.inSync, minCopies: entry.minCopies,
    sharedZone: entry.sharedZone, upstream: entry.upstream, span: entry.span, owns: entry.owns, hot: entry.hot,
    id, kind, live, quorum, served,
    name: kind === 'shards' ? `${entry.keyspace}/${entry.shard}` : `r${id}`,
    leader: served && leader?.up ? leader.id : undefined,
  }
  c.range.set(id, range)
  c[kind].push(range)
  const exposed = entry.sharedZone || isAlone(range) || outOfSync(range).length > 0
  if (!served || exposed || live < entry.voters.length || entry.stuck || entry.violates || entry.learners || entry.paused || entry.hot) c.troubled.push(range)
  for (const holder of holders(range)) {
    const node = c.node.get(holder)
    node?.piles[kind][pileOf(range, node)].push(range)
  }
}
