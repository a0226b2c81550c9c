import { useLayoutEffect, useMemo, useRef, useState } from 'preact/hooks'
import { call, useAnswer } from '../api'
import { cluster, nodeName } from '../cluster'
import { clock, number } from '../format'
import { Choice, Pending } from '../parts/common'
import { Linked, named, nodeList } from '../parts/text'
import { across, bandAt, formatKey, layOut, paint, rateAt, type Layout, type Load } from '../picture/bands'
import { isPast, moment, now, param, state } from '../state'
import type { Event } from '../view'
import { describe, EventLog } from './Events'

const PERIODS = { '10m': '10 min', '60m': '1 hour' }
const MOST_LABELS = 18
const MOST_TICKS = 200

/** partitionedGroups returns the names of the groups whose shards can split. */
export const partitionedGroups = () => [...new Set(cluster().shards.filter(r => r.span).map(r => r.keyspace))]

/** KeyLoad answers: which keys were busy when, and what did the cluster do about it? */
export function KeyLoad({ groups }: { groups: string[] }) {
  const group = groups.includes(param('group')) ? param('group') : groups[0]
  const seconds = param('period') === '60m' ? 3600 : 600
  const path = `shard-groups/${group}/load?seconds=${seconds}`
  const interval = 2000 + 50 * cluster().nodes.length // each call asks all nodes
  const answer = useAnswer(() => call<Load>(path), path, Math.floor(now() / interval))
  const layout = useMemo(() => answer.value && layOut(answer.value, seconds * 1000), [answer.value])
  const isChange = (e: Event) => e.group === group && ['shard_split', 'shard_merged', 'hot_shard'].includes(e.kind)
  const silent = answer.value?.unreachable.map(Number) ?? []
  return (
    <>
      <section>
        <div class="bar">
          <h2>Load on the keys of {group}</h2>
          {groups.length > 1 && <Choice label="Group" name="group" chosen={group} options={Object.fromEntries(groups.map(g => [g, g]))} />}
          <Choice label="Period" name="period" options={PERIODS} />
        </div>
        {!layout ? <Pending answer={answer} />
          : layout.bands.length === 0 ? <p class="soft">No node has recorded a request to {group} in this period.</p>
          : <Bands group={group} layout={layout} changes={state.timeline.events.filter(e => isChange(e) && e.time >= layout.from && e.time <= layout.until)} />}
        {silent.length > 0 && <p class="foot"><Linked text={`The picture lacks the load of ${nodeList(silent)}, which did not answer.`} /></p>}
      </section>
      <EventLog title="Splits and merges" about={isChange} />
    </>
  )
}

function Bands({ group, layout, changes }: { group: string; layout: Layout; changes: Event[] }) {
  const canvas = useRef<HTMLCanvasElement>(null)
  const [pointer, setPointer] = useState<{ x: number; y: number }>()
  useLayoutEffect(() => paint(canvas.current!, layout), [layout, innerWidth, document.documentElement.dataset.theme])
  const { keys, from, until } = layout
  const hashed = state.timeline.get('keyspace', group)?.partition === 'hash'
  const bound = (row: number) => (row === 0 ? 'the start' : row === keys.length ? 'the end' : formatKey(keys[row], hashed))
  const percent = (part: number) => `${100 * part}%`

  const time = pointer ? from + pointer.x * (until - from) : until - 1000
  const busiest = () => layout.bands.filter(b => b.from <= time && time < b.until).sort((a, b) => rateAt(layout, b, time) - rateAt(layout, a, time))[0]
  const band = pointer ? bandAt(layout, pointer.y * keys.length, time) : busiest()
  const reading = band
    ? `${group}/${band.shard} on ${nodeName(band.node)}, from ${bound(band.top)} to ${bound(band.bottom)}, with ${number(rateAt(layout, band, time))} requests/s`
    : 'no recorded load'
  return (
    <div class="keyload">
      <p class="ticks">{changes.slice(-MOST_TICKS).map(e => <i key={e.id} class={e.kind} title={named(describe(e))} style={{ left: percent(across(layout, e.time)) }} />)}</p>
      <p class="bounds">
        {keys.map((_, row) => row > 0 && row % Math.ceil(keys.length / MOST_LABELS) === 0 && <code title={bound(row)} style={{ top: percent(row / keys.length) }}>{bound(row)}</code>)}
      </p>
      <div class="plot">
        <canvas ref={canvas} role="img" aria-label="Requests per second over keys and time. The list below has the splits and merges."
          onPointerMove={e => setPointer({ x: e.offsetX / e.currentTarget.clientWidth, y: e.offsetY / e.currentTarget.clientHeight })} onPointerLeave={() => setPointer(undefined)} />
        {isPast() && moment() >= from && moment() <= until && <i style={{ left: percent(across(layout, moment())) }} />}
      </div>
      <p class="axis">{[from, (from + until) / 2, until].map(t => <span>{clock(t)}</span>)}</p>
      <p class="reading"><b>{pointer ? `At ${clock(time)}` : 'Busiest now'}:</b> {reading}</p>
      <p class="soft">A stronger colour means more requests. A line between two shards starts at a split <i class="shard_split" /> and ends at a merge <i class="shard_merged" />.</p>
    </div>
  )
}
