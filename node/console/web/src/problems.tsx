// Draws the problems that the node has found. meta/diagnosis decides what is wrong, and writes the texts. This file only
// adds marks, links and details, which it chooses by the kind and the subjects of a problem.
import { cluster, type Node, type Problem, type Range } from './cluster'
import { holdOf, outlook } from './health'
import { Action } from './parts/Action'
import { Command, Item } from './parts/common'
import type { MarkKind } from './parts/Mark'
import { elapsed, nodePath, rangePath } from './parts/text'
import { racks } from './picture/rows'
import { hold } from './plans'
import { href } from './state'

const MARKS: Record<string, MarkKind> = {
  no_quorum: 'dead', no_leader: 'dead', writes_blocked: 'dead', alarm: 'dead', node_unreachable: 'cut', link_broken: 'cut',
}

/** Subjects has a problem, with those of its nodes, and the first of its ranges, that the view knows. */
interface Subjects {
  problem: Problem
  nodes: Node[]
  range?: Range
}

const link = (path: string, text: string, params?: Record<string, string>) => <a class="go" href={href(path, params)}>{text}</a>

export function ProblemItem({ problem }: { problem: Problem }) {
  const { node, range, shards } = cluster()
  const subjects: Subjects = {
    problem,
    nodes: (problem.nodes ?? []).flatMap(id => node.get(id) ?? []),
    range: problem.shards ? shards.find(r => r.keyspace === problem.keyspace && r.shard === problem.shards![0]) : range.get(problem.ranges?.[0] ?? 0),
  }
  // The cause is an element, because Item would search a string for ids.
  return (
    <Item mark={MARKS[problem.kind] ?? 'stuck'} title={<>{problem.cause}</>} text={details(subjects)} actions={actions(subjects)}>
      <p>Next: {problem.next}</p>
      {problem.kind === 'no_quorum' && subjects.nodes.length > 0 && (
        <ol class="do">
          <li>If only the network is cut, the other side may still serve. Ask it: <Command text={`cairn node ls --host ${subjects.nodes[0].address}`} /></li>
          <li>For a report, which needs no majority: <Command text="cairn debug bundle" /></li>
        </ol>
      )}
    </Item>
  )
}

function details({ problem, nodes, range }: Subjects) {
  if (problem.kind === 'shard_hot' && range?.span) return `It has the keys ${range.span}.`
  if (problem.kind === 'witness_shares_zone' && range?.sharedZone) return `In r${range.id}, both are in ${range.sharedZone}.`
  const down = nodes.filter(n => n.down)
  if (problem.kind !== 'node_unreachable' || down.length === 0) return undefined
  const since = down[0].state === 'failed' ? `Declared failed ${elapsed(down[0].since)} ago.` : `Silent for ${elapsed(down[0].since)}.`
  const { reporter, partial } = cluster().info!
  return reporter && !partial ? `${since} ${outlook(down)}` : since // nothing is rebuilt without a majority
}

function actions({ problem, nodes, range }: Subjects) {
  if (problem.kind === 'alarm') return <Command text="etcdctl alarm disarm" />
  if (problem.kind === 'link_broken') return link('nodes', 'Show who hears whom')
  if (problem.operation) return link(`operations/${problem.operation}`, 'Resume it or roll back')
  if (problem.document) return link(`configuration/${encodeURIComponent(problem.document)}`, 'Show the differences')
  if (range) return link(rangePath(range), problem.kind === 'cannot_move' ? `Show why, for ${range.name}` : `Show ${range.name}`)
  if (nodes.length === 0) return problem.keyspace && link('shards', 'Show the shards')
  if (nodes.length > 1) {
    const rack = nodes[0].rack && [...racks(cluster().nodes)].find(([, members]) => nodes.every(n => members.includes(n)))
    return rack ? link('nodes', 'Show the rack', { at: rack[0] }) : link('nodes', 'Show the nodes')
  }
  const [node] = nodes
  const mayHold = problem.kind === 'node_unreachable' && node.state === 'suspect' && !holdOf(node)
  return <>{mayHold && <Action plan={hold(node)} />}{link(nodePath(node.name), 'Show the evidence')}</>
}
