import { useMemo } from 'preact/hooks'
import { call, useAnswer, type Safety } from '../api'
import { cluster, isLeaving, loadOf, mainKind, type Node } from '../cluster'
import { median, millis, quote, sentence } from '../format'
import { Action } from '../parts/Action'
import { Chart, type Points } from '../parts/Chart'
import { Command, Facts, Missing, Page, Pending, Verdict } from '../parts/common'
import { elapsed, nodeList, verb } from '../parts/text'
import { Picture } from '../picture/Picture'
import { neighbours, nodeNote } from '../picture/rows'
import { decommission, drain, uncordon } from '../plans'
import { brokenLinks, outlook, slowness } from '../health'
import { href, isPast, moment, state } from '../state'
import { SPAN } from '../timeline'
import { EventLog } from './Events'
import { Progress } from './Operations'

const MEASURES = { sync: 'Disk sync, 99th percentile', late: 'Timers late, at most', trip: 'Round trip to other nodes' } as const
const COMPARED = 24 // other nodes

/** NodePage answers: what is wrong with this node, and may I stop it? */
export function NodePage({ name }: { name: string }) {
  const node = cluster().nodes.find(n => n.name === name)
  if (!node) return <Missing what="node" name={name} command="cairn node ls" />
  const active = cluster().operations.filter(op => op.active && op.nodes?.includes(node.id))
  return (
    <Page title={`n${node.id}`} headline={`n${node.id} ${condition(node)}.`} command="cairn node ls">
      <Facts facts={{ Id: `n${node.id}`, Location: node.locality?.join(', '), Address: node.address, Version: node.version, Attributes: node.attributes?.join(', ') }} />
      {node.down && <Verdict mark="cut" text={`${sentence(loadOf(node)?.evidence ?? 'this node does not hear it')} ${outlook([node])}`} />}
      {active.length > 0 && <section><h2>Under way</h2><ul class="items">{active.map(op => <Progress key={op.id} op={op} />)}</ul></section>}
      <Measures node={node} />
      <Picture rows={neighbours([node.id])} kind={mainKind()} />
      <div class="two">
        {!isPast() && <SafeToStop node={node} />}
        <section>
          <h2>Change what it is for</h2>
          <p>A drained node leads nothing and gets nothing new. A decommissioned one is emptied, and leaves for good.</p>
          <p class="acts">
            {!isLeaving(node) && <>{!node.draining && <Action plan={drain(node)} />}{(node.cordoned || node.draining) && <Action plan={uncordon(node)} />}<Action plan={decommission(node)} /></>}
          </p>
        </section>
      </div>
      <EventLog about={e => e.node === node.id || e.peer === node.id} />
    </Page>
  )
}

function condition(node: Node) {
  const cut = brokenLinks().filter(link => link.includes(node.id)).flat().filter(id => id !== node.id)
  if (node.state === 'failed') return `failed ${elapsed(node.since)} ago`
  if (node.down) return `${verb('has')} not been heard for ${elapsed(node.since)}`
  if (node.slow) return `${verb('is')} slow: ${slowness(node)}`
  if (node.problem) return `${verb('has')} a problem with its database: ${node.problem}`
  if (cut.length > 0) return `${verb('is')} cut off from ${nodeList([...new Set(cut)])}`
  return `${verb('is')} ${nodeNote(node)?.[1] ?? 'well'}`
}

function Measures({ node }: { node: Node }) {
  const { timeline } = state
  const { own, others } = useMemo(() => ({
    own: timeline.series('load', node.id),
    others: cluster().nodes.filter(n => n !== node && !n.down).slice(0, COMPARED).map(n => timeline.series('load', n.id)),
  }), [timeline, timeline.position, node.id])
  const to = moment()
  const from = Math.max(to - SPAN, timeline.start)
  const charts = (Object.keys(MEASURES) as (keyof typeof MEASURES)[]).map(measure => {
    const medianAt = (time: number) => median(others.flatMap(series => series.findLast(([t]) => t <= time)?.[1][measure] ?? []))
    const lines = {
      others: Array.from({ length: others.length && 61 }, (_, i) => from + ((to - from) * i) / 60).map(time => [time, medianAt(time)]) as Points,
      this: own.map(([time, load]) => [time, load[measure]]) as Points,
    }
    const [value, usual] = [loadOf(node)?.[measure] ?? 0, medianAt(to)]
    return (
      <figure class={node.slow && value > 4 * usual ? 'hot' : ''}>
        <figcaption>{MEASURES[measure]} <b>{millis(value)}</b> {others.length > 0 && <span class="soft">others {millis(usual)}</span>}</figcaption>
        <Chart label={MEASURES[measure]} lines={lines} from={from} to={to} top={4000} log />
      </figure>
    )
  })
  return (
    <section>
      <h2>{node.down ? 'What it reported last' : 'Compared with the other nodes'}</h2>
      <div class="charts">{charts}</div>
      <p class="foot">The last {elapsed(from)}, on a logarithmic scale. <i class="key" /> {node.name} <i class="key others" /> median of the others</p>
    </section>
  )
}

function SafeToStop({ node }: { node: Node }) {
  const answer = useAnswer(() => call<Safety>('nodes/safe-to-stop', { node_ids: [node.id] }), `${node.id}`, state.timeline.version)
  return (
    <section>
      <h2>May it be stopped?</h2>
      <Pending answer={answer} />
      {answer.value?.safe && <Verdict mark="lead" text="Yes: every shard and range would keep its majority." />}
      {answer.value?.findings.slice(0, 3).map(f => <Verdict mark="stuck" text={`Not now: ${f.what}. ${f.next && sentence(f.next)}`} />)}
      <p class="acts"><a class="go" href={href('what-if', { if: `${node.id}` })}>Show it in the picture</a><Command text={`cairn node safe-to-stop ${quote(node.name)}`} /></p>
    </section>
  )
}
