import { cluster, mainKind, type Operation } from '../cluster'
import { capital, clock, count, duration, number, sentence } from '../format'
import { Action } from '../parts/Action'
import { Chart } from '../parts/Chart'
import { Bar, Facts, Item, Missing, Page } from '../parts/common'
import type { MarkKind } from '../parts/Mark'
import { Ago, isOrAre, Linked, named, nodeList, rangePath, verb } from '../parts/text'
import { Picture } from '../picture/Picture'
import { neighbours } from '../picture/rows'
import { cancel, pause, resume } from '../plans'
import { href, moment, state } from '../state'
import { EventLog } from './Events'
import { Stages, participants } from './Stages'

const MOST_ITEMS = 6
const MARKS: Record<string, MarkKind> = { running: 'in', paused: 'stuck', done: 'lead', cancelled: 'gone', failed: 'dead' }

function progress(op: Operation) {
  if (op.rollout) return { done: op.rollout.passed?.length ?? 0, total: participants(op.rollout).length, what: 'nodes have it' }
  return { done: op.total - op.left, total: op.total, what: op.kind === 'drain' ? 'leaders have moved' : 'copies have moved' }
}

/** status says in sentences how far an operation is. */
export function status(op: Operation) {
  const { done, total, what } = progress(op)
  if (!op.active) return sentence(op.outcome ?? op.state)
  return [
    op.until && `Until ${clock(op.until)}.`,
    op.rollout?.reverting && `It is being rolled back${op.rollout.failure ? `, because ${op.rollout.failure}` : ''}.`,
    total > 0 && `${number(done)} of ${number(total)} ${what}.`,
    op.state === 'paused' ? 'Paused.' : op.estimate && `About ${duration(op.estimate)} for the rest.`,
    op.waiting && sentence(op.waiting),
  ].filter(Boolean).join(' ')
}

/** Progress is an operation as an item of a list. */
export function Progress({ op }: { op: Operation }) {
  const { done, total } = progress(op)
  return (
    <Item mark={MARKS[op.state]} title={<a href={href(`operations/${op.id}`)}>{capital(named(op.title))}</a>} text={status(op)}>
      {op.active && total > 0 && <Bar part={done / total} kind={op.state === 'paused' ? 'wait' : ''} />}
    </Item>
  )
}

export function Controls({ op }: { op: Operation }) {
  return op.active ? <p class="acts">{op.kind !== 'hold' && <Action plan={op.state === 'paused' ? resume(op) : pause(op)} />}<Action plan={cancel(op)} /></p> : null
}

/** Operations answers: what is running, what does it wait for, and when is it done? */
export function Operations() {
  const { operations } = cluster()
  const active = operations.filter(op => op.active)
  const ended = operations.filter(op => !op.active)
  const headline = active.length === 0 ? `No operation ${verb('is')} running.` : `${count(active.length, 'operation')} ${isOrAre(active.length)} under way.`
  return (
    <Page title="Operations" headline={headline} command="cairn op ls --all">
      {active.length > 0 && <section><h2>Under way</h2><ul class="items">{active.map(op => <Progress key={op.id} op={op} />)}</ul></section>}
      {operations.length === 0 && <p>To drain or decommission a node, open it on the page <a href={href('nodes')}>Nodes</a>.</p>}
      {ended.length > 0 && (
        <section>
          <h2>Earlier</h2>
          <table>
            <thead><tr><th class="x">Id</th><th>Operation</th><th>Ended</th><th>Result</th></tr></thead>
            <tbody>
              {ended.map(op => (
                <tr key={op.id}>
                  <td class="soft x">{op.id}</td>
                  <td><a href={href(`operations/${op.id}`)}>{capital(named(op.title))}</a></td>
                  <td><Ago time={op.changed} /></td>
                  <td class={op.state === 'failed' ? 'hot' : ''}><Linked text={op.outcome ? `${op.state}: ${op.outcome}` : op.state} /></td>
                </tr>
              ))}
            </tbody>
          </table>
        </section>
      )}
    </Page>
  )
}

export function OperationPage({ id }: { id: string }) {
  const op = cluster().operations.find(op => `${op.id}` === id)
  if (!op) return <Missing what="recent operation" name={id} command="cairn op ls --all" />
  return (
    <Page title={`Operation ${id}`} headline={`${capital(op.title)}: ${op.state}. ${status(op)}`} command={`cairn op show ${id}`}>
      <div class="bar top">
        <Facts facts={{ Operation: op.id, Started: <Ago time={op.created} />, Ended: !op.active && <Ago time={op.changed} />, Stage: op.active && op.rollout?.stage }} />
        <Controls op={op} />
      </div>
      {op.rollout ? <Stages op={op} rollout={op.rollout} /> : <div class="two">{op.total > 0 && <BurnDown op={op} />}{op.active && <Waits op={op} />}</div>}
      <Picture rows={neighbours(op.nodes ?? [])} kind={mainKind()} />
      <EventLog about={e => e.operation === op.id} />
    </Page>
  )
}

function BurnDown({ op }: { op: Operation }) {
  const points = state.timeline.series('operation', op.id).map(([time, { left }]): [number, number] => [time, left])
  const to = op.active ? moment() : Math.max(op.changed, points.find(([, left]) => left === op.left)?.[0] ?? 0)
  const title = op.kind === 'drain' ? 'Leaders to hand over' : 'Copies to move'
  return (
    <section>
      <h2>{title}</h2>
      <Chart label={`${title}: ${op.left}`} lines={{ this: [[op.created, op.total], ...points.filter(([time]) => time <= to)] }} from={op.created} to={to} top={op.total} />
      <p class="axis"><span>{clock(op.created)}: {number(op.total)}</span><span>{clock(to)}: {number(op.left)}</span></p>
    </section>
  )
}

function Waits({ op }: { op: Operation }) {
  const ranges = cluster().troubled.filter(r => (r.stuck || r.learners) && (r.id === op.range || r.voters.some(id => op.nodes?.includes(id))))
  const shown = ranges.toSorted((a, b) => Number(!a.stuck) - Number(!b.stuck)).slice(0, MOST_ITEMS)
  return shown.length === 0 ? null : (
    <section>
      <h2>What it waits for</h2>
      <ul class="items">
        {shown.map(r => (r.stuck
          ? <Item mark="stuck" title={`r${r.id} cannot move`} text={sentence(r.stuck)} actions={<a class="go" href={href(rangePath(r))}>Show why</a>} />
          : <Item mark="in" title={`r${r.id} is copied to ${nodeList(r.learners!)}`} />))}
      </ul>
      {ranges.length > shown.length && <p class="foot">{number(ranges.length - shown.length)} more.</p>}
    </section>
  )
}
