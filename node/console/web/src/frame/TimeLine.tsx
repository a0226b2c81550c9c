import { useMemo } from 'preact/hooks'
import { cluster, nodeName } from '../cluster'
import { clock } from '../format'
import { markOf, markOfStory, showsAll, step } from '../pages/Events'
import { isPast, moment, now, setParams, state } from '../state'
import { SPAN } from '../timeline'

const SHORTEST = 120_000 // span of a young cluster's time line
const TICKS = 600
const MINOR = ['lead', 'copy', 'out'] // marks of the events that are many

export function TimeLine() {
  const { events, start } = state.timeline
  const self = cluster().info?.self
  const end = now()
  const span = Math.max(SHORTEST, Math.min(SPAN, end - start))
  const tick = (time: number) => Math.round(((time - end + span) / span) * TICKS)
  const eventTicks = useMemo(() => Map.groupBy(events, markOf), [events])
  const ticks: Map<string, { time: number }[]> = showsAll() ? eventTicks : Map.groupBy(state.timeline.stories().filter(s => s.time), markOfStory)
  const seek = (seconds: number) => setParams({ t: seconds < 0 ? `${Math.round(Math.max(start, end + seconds * 1000))}` : '' })
  return (
    <footer class={isPast() ? 'was' : ''}>
      <button aria-label="The event before" title="The event before ([)" onClick={() => step(-1)}><svg viewBox="0 0 12 12" aria-hidden="true"><path d="M8 2 4 6l4 4" /></svg></button>
      <button aria-label="The event after" title="The event after (])" onClick={() => step(1)}><svg viewBox="0 0 12 12" aria-hidden="true"><path d="m4 2 4 4-4 4" /></svg></button>
      <button class="now" title="Back to now (L)" onClick={() => seek(0)}>
        <b>{clock(moment())}</b> {isPast() ? 'past' : state.lost || !self ? 'not live' : <>live <i>from {nodeName(self)}</i></>}
      </button>
      <span class="soft">{clock(end - span).slice(0, 5)}</span>
      <div class="track">
        <svg viewBox={`0 0 ${TICKS} 24`} preserveAspectRatio="none" aria-hidden="true">
          {[...ticks].map(([mark, some]) => {
            const minor = MINOR.includes(mark)
            return <path class={minor ? 'small' : mark} d={[...new Set(some.map(e => tick(e.time)))].map(x => `M${x} ${minor ? 18 : 4}V24`).join('')} />
          })}
        </svg>
        <i style={{ left: `${Math.max(0, Math.min(100, (100 * tick(moment())) / TICKS))}%` }} />
        <input type="range" min={-Math.round(span / 1000)} max={0} value={isPast() ? Math.round((moment() - end) / 1000) : 0}
          aria-label="The moment that the console shows" aria-valuetext={isPast() ? clock(moment()) : 'now'} onInput={e => seek(Number(e.currentTarget.value))} />
      </div>
    </footer>
  )
}
