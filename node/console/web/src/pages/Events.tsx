import { cluster, mainKind } from '../cluster'
import { clock, count, number } from '../format'
import { Page } from '../parts/common'
import { Mark, type MarkKind } from '../parts/Mark'
import { Ago, elapsed, Linked, named } from '../parts/text'
import { Picture } from '../picture/Picture'
import { shownRows } from '../picture/rows'
import { isPast, moment, param, setParams, state } from '../state'
import type { Event } from '../view'

const PAGE = 60 // events
const MARKS: Record<string, MarkKind> = {
  health: 'cut', agent_detached: 'cut', possible_loss: 'dead', copy_lost: 'dead', refused: 'stuck', denied: 'stuck', slow_request: 'stuck',
  operation: 'in', rollout: 'in', placement: 'out', leader_changed: 'lead', election: 'lead',
  shard_split: 'in', shard_merged: 'out', hot_shard: 'stuck',
}

export const markOf = (e: Event) => MARKS[e.kind] ?? 'copy'
const label = (kind: string) => kind.replaceAll('_', ' ')
const hiddenKinds = () => param('hide').split(',').filter(Boolean)

export function describe(e: Event) {
  // After a split or a merge, the range of an event stands for another shard.
  const sameShard = e.shard === undefined || cluster().range.get(e.range ?? 0)?.shard === e.shard
  const subject = e.range && sameShard ? `r${e.range}` : e.shard === undefined ? e.group : `${e.group}/${e.shard}`
  if (e.kind === 'leader_changed') return `n${e.node} leads ${subject}${e.peer ? ` after n${e.peer}` : ''}: ${e.text}`
  if (e.kind === 'operation') return e.text
  return `${e.kind === 'placement' && subject ? subject : `n${e.node}${subject ? `, ${subject}` : ''}`}: ${e.text || label(e.kind)}`
}

/** showEvent moves the time line to the first view after an event. */
export const showEvent = (e: Event) => setParams({ t: `${state.timeline.after(e.time)}` })

/** step moves the time line to the previous or the next moment with an event. */
export function step(direction: -1 | 1) {
  const { timeline } = state
  const events = timeline.events.filter(e => !hiddenKinds().includes(e.kind) && e.time >= timeline.start)
  const next = direction < 0 ? events.findLast(e => timeline.after(e.time) < moment()) : events.find(e => e.time > moment())
  if (next) showEvent(next)
  else if (direction > 0) setParams({ t: '' })
}

/** Events answers: what happened before this? */
export function Events() {
  const { events, omitted } = state.timeline
  const hidden = hiddenKinds()
  const all = events.filter(e => !hidden.includes(e.kind)).reverse()
  const at = all.findIndex(e => !isPast() || e.time <= moment())
  const first = Math.max(0, at - PAGE / 4)
  const shown = all.slice(first, first + (Number(param('rows')) || PAGE))
  const headline = at < 0 ? 'No event is known for this time.' : `The last event was ${isPast() ? `at ${clock(all[at].time)}` : `${elapsed(all[at].time)} ago`}. ${describe(all[at]).split(' (')[0].slice(0, 100)}`
  const toggle = (kind: string) => setParams({ hide: (hidden.includes(kind) ? hidden.filter(k => k !== kind) : [...hidden, kind]).join() })
  return (
    <Page title="Events" headline={headline} command="cairn events --since 1h">
      <div class="bar top">
        <div class="legend">
          {[...Map.groupBy(events, e => e.kind)].map(([kind, some]) => (
            <button key={kind} aria-pressed={!hidden.includes(kind)} onClick={() => toggle(kind)}><Mark kind={markOf(some[0])} /><b>{number(some.length)}</b> {label(kind)}</button>
          ))}
        </div>
        <p class="soft">Choose an event to see the cluster at that moment, or step with <kbd>[</kbd> and <kbd>]</kbd>.</p>
      </div>
      <div class="two tail">
        <div>
          {omitted > 0 && <p class="soft">{count(omitted, 'event')} came too fast to be shown here. The command has them, as far as the nodes keep them.</p>}
          <ol class="log pick">
            {shown.map(e => (
              <li key={e.id} class={e === all[at] ? 'here' : isPast() && e.time > moment() ? 'soft' : ''}>
                <button onClick={() => showEvent(e)}><time>{clock(e.time)}</time><Mark kind={markOf(e)} /><span>{named(describe(e))}</span></button>
              </li>
            ))}
          </ol>
          {first + shown.length < all.length && <p class="foot"><button class="text" onClick={() => setParams({ rows: `${shown.length + PAGE}` })}>Show earlier events</button></p>}
        </div>
        <Picture rows={shownRows()} kind={mainKind()} />
      </div>
    </Page>
  )
}

/** Story lists the latest events about something. */
export function Story({ about, title = 'What happened to it' }: { about: (e: Event) => boolean; title?: string }) {
  const events = state.timeline.events.filter(e => about(e) && (!isPast() || e.time <= moment())).slice(-8).reverse()
  return (
    <section>
      <h2>{title}</h2>
      {events.length === 0 && <p class="soft">No event of the last hour is known.</p>}
      <ul class="log">{events.map(e => <li key={e.id}><Ago time={e.time} /><Mark kind={markOf(e)} /><span><Linked text={describe(e)} /></span></li>)}</ul>
    </section>
  )
}
