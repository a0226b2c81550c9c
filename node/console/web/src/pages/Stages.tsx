import { cluster, type Node, type Operation } from '../cluster'
import { number, sentence } from '../format'
import { Verdict } from '../parts/common'
import { Mark, type MarkKind } from '../parts/Mark'
import { Linked } from '../parts/text'
import type { Rollout } from '../view'

const MOST_NODES = 24 // in a column

export const participants = (r: Rollout) => cluster().nodes.filter(n => !r.exempt?.includes(n.id) && (r.scope?.includes(n.id) ?? true))
export const documentOn = (node: Node, name?: string) => node.documents?.find(d => d.name === name)

/** Column lists nodes, each with its version of a document, or without one that of its binary. */
export function Column({ mark, title, nodes, document, text }: { mark: MarkKind; title: string; nodes: Node[]; document?: string; text?: string }) {
  const version = (node: Node) => (document ? documentOn(node, document) && `v${documentOn(node, document)!.version}` : node.version)
  return (
    <div class={mark}>
      <h2><Mark kind={mark} /> {title} <span>{number(nodes.length)}</span></h2>
      <ul class="vers">
        {nodes.slice(0, MOST_NODES).map(n => <li key={n.id}><Linked text={`n${n.id}`} /> {version(n)}</li>)}
        {nodes.length > MOST_NODES && <li>and {number(nodes.length - MOST_NODES)} more</li>}
      </ul>
      {text && <Verdict mark={mark} text={sentence(text)} />}
    </div>
  )
}

/** Stages shows which nodes a rollout has passed, which it changes now, and which wait. */
export function Stages({ op, rollout }: { op: Operation; rollout: Rollout }) {
  const { passed = [], batch = [], waiting = [] } = Object.groupBy(participants(rollout), n =>
    op.active && op.nodes?.includes(n.id) ? 'batch' : rollout.passed?.includes(n.id) || op.state === 'done' ? 'passed' : 'waiting')
  const { document, phase, failure, reverting } = rollout
  return (
    <section class="stages">
      <Column mark="lead" title={reverting ? 'To be rolled back' : 'Passed'} nodes={passed} document={document} text={rollout.verdict} />
      {op.active && <Column mark={failure || op.state === 'paused' ? 'stuck' : 'in'} title={phase ? `Now ${phase}` : 'Next'} nodes={batch} document={document} text={failure ?? op.waiting} />}
      {waiting.length > 0 && <Column mark="gone" title={op.active && !reverting ? 'Waiting' : 'Unchanged'} nodes={waiting} document={document} />}
    </section>
  )
}
