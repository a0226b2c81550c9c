import { cluster, loadOf, type Node } from '../cluster'
import { count, number, word } from '../format'
import { Chart, peak, type Points } from '../parts/Chart'
import { elapsed, Linked } from '../parts/text'
import { moment, state } from '../state'
import { SPAN } from '../timeline'

const MOST_NODES = 3
const LEAST_SCALE = 10 // requests per second; an idle cluster must not look busy

/** rateOf is undefined for a node that is down, whose entry still has its last report. */
const rateOf = (node: Node) => (node.down ? undefined : loadOf(node)?.rate)

function rateHistory(node: Node): Points {
  const states = state.timeline.series('node', node.id)
  const wasDown = (time: number) => states.findLast(([since]) => since <= time)?.[1].down
  return state.timeline.seriesWithGaps('load', node.id).map(([time, load]) => [time, wasDown(time) ? undefined : load?.rate])
}

/** Load draws the requests of the busiest nodes, on one scale. */
export function Load() {
  const { nodes } = cluster()
  const busiest = nodes.toSorted((a, b) => (rateOf(b) ?? -1) - (rateOf(a) ?? -1)).slice(0, MOST_NODES)
  const shown = nodes.filter(node => busiest.includes(node))
  const lines = shown.map(rateHistory)
  const top = Math.max(LEAST_SCALE, peak(lines))
  const from = Math.max(moment() - SPAN, state.timeline.start)
  return (
    <section class="loads">
      <h2>Load{nodes.length > MOST_NODES && ` of the ${word(MOST_NODES)} busiest nodes`}</h2>
      {shown.map((node, i) => {
        const rate = rateOf(node)
        return (
          <figure key={node.id} class={rate === undefined ? 'unknown' : ''}>
            <figcaption><Linked text={`n${node.id}`} /> <b>{rate === undefined ? 'unknown' : `${count(Math.round(rate), 'request')}/s`}</b></figcaption>
            <Chart label={`The requests of ${node.name}`} lines={{ this: lines[i] }} from={from} to={moment()} top={top} />
          </figure>
        )
      })}
      <p class="foot">The last {elapsed(from)}, from 0 to {number(top)} requests/s.</p>
    </section>
  )
}
