import type { ComponentChildren } from 'preact'
import { cluster, nodeName } from '../cluster'
import { clock, count, duration, sentence } from '../format'
import { elapsed } from '../parts/text'
import { href, isPast, moment, now, param, setParams, state } from '../state'

function Line({ kind, head, children, action }: { kind: string; head: string; children: ComponentChildren; action?: ComponentChildren }) {
  return <section class={`tense ${kind}`} aria-label={head}><p><b>{head}</b> {children}</p>{action && <span class="acts">{action}</span>}</section>
}

/** Tense says which moment the page shows, and how far it can be trusted, unless it is simply now. */
export function Tense() {
  const { info, nodes } = cluster()
  const { lost, heard, viewer } = state
  if (param('if')) return <Line kind="if" head="What if." action={<a href={href('overview')}>Back to what is <kbd>Esc</kbd></a>}>Nothing has been done.</Line>
  if (isPast()) {
    const back = <button onClick={() => setParams({ t: '' })}>Back to now <kbd>L</kbd></button>
    return <Line kind="was" head={`${clock(moment())}, ${duration(now() - moment())} ago.`} action={back}>The whole console shows that moment.</Line>
  }
  if (!info) return null
  if (lost) {
    const other = location.pathname === '/' && nodes.find(n => n.up && n.id !== info.self) // behind a proxy, the browser may reach no other
    return (
      <Line kind="old" head={`Last heard ${duration(now() - heard)} ago.`} action={other && <a href={`${location.protocol}//${other.address}/`}>Open {other.name} instead</a>}>
        {lost.reason ? sentence(lost.reason) : `${nodeName(info.self)} does not answer.`} This page shows what it said last, and tries again.
      </Line>
    )
  }
  if (!info.reporter) {
    return (
      <Line kind="dead" head={`${nodeName(info.self)} hears ${nodes.filter(n => !n.down).length} of ${count(nodes.length, 'node')}, and no leader of the cluster.`}>
        The rest is what it knew {info.staleSince ? `${elapsed(info.staleSince)} ago` : 'last'}. Nothing can be changed from here.
      </Line>
    )
  }
  if (info.staleSince) return <Line kind="old" head={`The placement is ${elapsed(info.staleSince)} old.`}>The cluster’s records cannot be read. The health of the nodes is current.</Line>
  if (!viewer?.mayOperate) return <Line kind="if" head="You may look, not change.">Your role is viewer. The $ beside an action still copies its command.</Line>
  return null
}
