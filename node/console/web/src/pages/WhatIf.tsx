import { useMemo } from 'preact/hooks'
import { call, useAnswer, type Forecast } from '../api'
import { cluster, mainKind, noun, type Range } from '../cluster'
import { bytes, count, list, quote, sentence } from '../format'
import { Page, Pending, Verdict } from '../parts/common'
import { nodeList } from '../parts/text'
import { Picture } from '../picture/Picture'
import { shownRows } from '../picture/rows'
import { idsParam, isPast, setParams, state } from '../state'

/** WhatIf is the overview in the conditional. The page counts majorities itself, and asks the planner what it would rebuild. */
export function WhatIf() {
  const { nodes, troubled } = cluster()
  const ids = idsParam('if')
  const rows = shownRows()
  const asks = ids.length > 0 && !isPast()
  const forecast = useAnswer(async () => (asks ? call<Forecast>('what-if', { stopped: ids }) : undefined), `${ids} ${asks}`, state.timeline.version)
  const arriving = useMemo(() => arrivals(forecast.value), [forecast.value, cluster()])

  const lost = troubled.filter(r => !r.served)
  const losses = list([...Map.groupBy(lost, r => r.kind)].map(([kind, ranges]) => count(ranges.length, noun(kind))))
  const unwell = nodes.filter(n => n.down && !n.stopped && n.piles.shards.cut.concat(n.piles.ranges.cut).some(r => !r.served)).map(n => n.id)
  const headline = ids.length === 0 ? 'What if some nodes stopped? Choose them.'
    : lost.length === 0 ? `If ${nodeList(ids)} stopped, every ${noun(mainKind())} would still be served.`
    : `If ${nodeList(ids)} stopped, ${losses} would stop too${unwell.length > 0 ? `: ${nodeList(unwell)} ${unwell.length > 1 ? 'are' : 'is'} down already` : ''}.`

  const zones = [...Map.groupBy(nodes, n => n.zone)].filter(([, members]) => members.length > 1 && members.length < nodes.length)
  const choices = [...rows.map(row => [row.name, row.nodes] as const), ...zones]
  return (
    <Page title="What if" headline={headline} command={`cairn node safe-to-stop ${nodes.filter(n => n.stopped).map(n => quote(n.name)).join(' ') || 'NODE'}`}>
      <div class="seg" role="group" aria-label="Nodes that would stop">
        {choices.map(([name, members]) => {
          const chosen = members.every(n => n.stopped)
          const others = ids.filter(id => !members.some(n => n.id === id))
          return <button aria-pressed={chosen} onClick={() => setParams({ if: (chosen ? others : [...others, ...members.map(n => n.id)]).join() })}>{name}</button>
        })}
      </div>
      <Picture rows={rows} kind={mainKind()} arriving={arriving} tools />
      {asks && <section><h2>If they did not return</h2><Pending answer={forecast} />{forecast.value && <Consequences forecast={forecast.value} />}</section>}
    </Page>
  )
}

function arrivals(forecast?: Forecast) {
  const byNode = new Map<number, Range[]>()
  for (const { range_id, adds } of forecast?.ranges ?? []) {
    const range = cluster().range.get(Number(range_id))
    for (const node of adds.map(Number)) if (range) (byNode.get(node) ?? byNode.set(node, []).get(node)!).push(range)
  }
  return byNode
}

function Consequences({ forecast }: { forecast: Forecast }) {
  const [moves, blocked] = [Number(forecast.moves), Number(forecast.blocked)]
  const example = forecast.ranges.find(r => r.blocked)
  return (
    <>
      {moves > 0 && <Verdict mark="in" text={`The planner would rebuild ${forecast.incomplete ? 'at least ' : ''}${count(moves, 'copy', 'copies')} (${bytes(Number(forecast.bytes))}) on other nodes.`} />}
      {blocked > 0 && example && <Verdict mark="stuck" text={sentence(`r${example.range_id}${blocked > 1 ? ` and ${blocked - 1} more` : ''} could not be repaired: ${example.blocked}`)} />}
      {moves + blocked === 0 && <Verdict mark="copy" text="The planner would move no copy." />}
    </>
  )
}
