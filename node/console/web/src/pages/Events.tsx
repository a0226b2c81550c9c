import { Fragment } from 'preact'
import { useState } from 'preact/hooks'
import { cluster, mainKind } from '../cluster'
import { clock, count, number } from '../format'
import { Page } from '../parts/common'
import { Mark, type MarkKind } from '../parts/Mark'
import { Ago, elapsed, Linked, named } from '../parts/text'
import { Picture } from '../picture/Picture'
import { shownRows } from '../picture/rows'
import { isPast, moment, param, setParams, state } from '../state'
import type { Event, Story } from '../view'

const PAGE = 60 // events
const MARKS: Record<string, MarkKind> = {
  health: 'cut', agent_detached: 'cut', possible_loss: 'dead', copy_lost: 'dead', refused: 'stuck', denied: 'stuck', slow_request: 'stuck',
  operation: 'in', rollout: 'in', placement: 'out', leader_changed: 'lead', election: 'lead',
  shard_split: 'in', shard_merged: 'out', hot_shard: 'stuck',
}
const TOPICS: Record<string, MarkKind> = { leaders: 'lead', copies: 'out', operation: 'in', shards: 'in' }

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

export const markOfStory = (s: Story): MarkKind => (s.topic === 'data' ? 'dead' : s.warning ? (s.topic === 'node' ? 'cut' : 'stuck') : TOPICS[s.topic] ?? 'copy')

/** showsAll reports whether the user has switched from the stories to the single events. */
export const showsAll = () => param('all') !== ''

/** showEvent moves the time line to the first view after an event, or after the start of a story. */
export const showEvent = (e: { time: number }) => setParams({ t: `${state.timeline.after(e.time)}` })

/** step moves the time line to the previous or the next moment with a story or, after the switch, with an event. */
export function step(direction: -1 | 1) {
  const { timeline } = state
  const all: { time: number }[] = showsAll() ? timeline.events.filter(e => !hiddenKinds().includes(e.kind)) : timeline.stories()
  const events = all.filter(e => e.time >= timeline.start)
  const next = direction < 0 ? events.findLast(e => timeline.after(e.time) < moment()) : events.find(e => e.time > moment())
  if (next) showEvent(next)
  else if (direction > 0) setParams({ t: '' })
}

/** Events answers: what happened before this? */
export function Events() {
  const { events, omitted } = state.timeline
  const hidden = hiddenKinds()
  const lines = showsAll()
    ? events.filter(e => !hidden.includes(e.kind)).map(e => ({ ...e, text: describe(e), mark: markOf(e), story: undefined }))
    : state.timeline.stories().map(story => ({ ...story, mark: markOfStory(story), story }))
  const all = lines.reverse()
  const at = all.findIndex(e => !isPast() || e.time <= moment())
  const first = Math.max(0, at - PAGE / 4)
  const shown = all.slice(first, first + (Number(param('rows')) || PAGE))
  const when = (time: number) => (!time ? 'A problem is present' : `The last event began ${isPast() ? `at ${clock(time)}` : `${elapsed(time)} ago`}`)
  const headline = at < 0 ? 'No event is known for this time.' : `${when(all[at].time)}: ${all[at].text.split(showsAll() ? ' (' : /[;:] /)[0].slice(0, 100)}.`
  const toggle = (kind: string) => setParams({ hide: (hidden.includes(kind) ? hidden.filter(k => k !== kind) : [...hidden, kind]).join() })
  return (
    <Page title="Events" headline={headline} command={`cairn events --since 1h${showsAll() ? ' --all' : ''}`}>
      <div class="bar top">
        <div class="legend">
          <label class="switch"><input type="checkbox" checked={showsAll()} onChange={() => setParams({ all: showsAll() ? '' : '1' })} /> Every single event</label>
          {showsAll() && [...Map.groupBy(events, e => e.kind)].map(([kind, some]) => (
            <button key={kind} aria-pressed={!hidden.includes(kind)} onClick={() => toggle(kind)}><Mark kind={markOf(some[0])} /><b>{number(some.length)}</b> {label(kind)}</button>
          ))}
        </div>
        <p class="soft">Choose a line to see the cluster at that moment, or step with <kbd>[</kbd> and <kbd>]</kbd>.</p>
      </div>
      <div class="two tail">
        <div>
          {showsAll() && omitted > 0 && <p class="soft">{count(omitted, 'event')} came too fast to be shown here. The command has them, as far as the nodes keep them.</p>}
          <ol class="log pick">
            {shown.map(e => (
              <li key={e.id} class={e === all[at] ? 'here' : isPast() && e.time > moment() ? 'soft' : ''}>
                <button onClick={() => e.time && showEvent(e)}><time>{e.time ? clock(e.time) : 'now'}</time><Mark kind={e.mark} /><span>{named(e.text)}</span></button>
                {e.story && <Steps story={e.story} />}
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

/** Steps is a button that shows the single events of a story. */
function Steps({ story }: { story: Story }) {
  const [open, setOpen] = useState(false)
  const { steps, stepCount } = story
  if (!steps) return null
  return (
    <>
      <button class="more" aria-expanded={open} onClick={() => setOpen(!open)}>{count(stepCount, 'step')}</button>
      {open && (
        <ol class="steps">
          {steps.map((e, i) => (
            <Fragment key={e.id}>
              {steps.length < stepCount && i === steps.length / 2 && <li class="skipped"><code>cairn events --steps</code> also shows the {count(stepCount - steps.length, 'step')} in between.</li>}
              <li><time>{clock(e.time)}</time><span><Linked text={describe(e)} /></span></li>
            </Fragment>
          ))}
        </ol>
      )}
    </>
  )
}

/** RecentStories lists the latest stories. It prefers those that have not ended, however old they are. */
export function RecentStories() {
  const known = state.timeline.stories().filter(s => !isPast() || s.time <= moment()).reverse()
  const chosen = [...known.filter(s => s.ongoing), ...known.filter(s => !s.ongoing)].slice(0, 8)
  const stories = known.filter(s => chosen.includes(s))
  return (
    <section>
      <h2>Recent events</h2>
      {stories.length === 0 && <p class="soft">No event of the last hour is known.</p>}
      <ul class="log stories">
        {stories.map(s => <li key={s.id}>{s.time ? <Ago time={s.time} /> : <time>now</time>}<Mark kind={markOfStory(s)} /><span><Linked text={s.text} /></span><Steps story={s} /></li>)}
      </ul>
    </section>
  )
}

/** EventLog lists the latest single events about something. */
export function EventLog({ about, title = 'What happened to it' }: { about: (e: Event) => boolean; title?: string }) {
  const events = state.timeline.events.filter(e => about(e) && (!isPast() || e.time <= moment())).slice(-8).reverse()
  return (
    <section>
      <h2>{title}</h2>
      {events.length === 0 && <p class="soft">No event of the last hour is known.</p>}
      <ul class="log">{events.map(e => <li key={e.id}><Ago time={e.time} /><Mark kind={markOf(e)} /><span><Linked text={describe(e)} /></span></li>)}</ul>
    </section>
  )
}
