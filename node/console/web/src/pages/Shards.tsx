import { useLayoutEffect, useMemo, useRef } from 'preact/hooks'
import { cluster, holders, isAlone, isLeaving, lacksCopies, outOfSync, roleOf, mainKind, pileOf, usageOf, type Kind, type Range } from '../cluster'
import { bytes, clock, count, list, number, sentence, word } from '../format'
import { Choice, OnlyRack, Page } from '../parts/common'
import { Mark } from '../parts/Mark'
import { Linked, nodeList, rangePath, verb } from '../parts/text'
import { Picture } from '../picture/Picture'
import { lensValue } from '../picture/stones'
import { shownRows } from '../picture/rows'
import { href, moment, param, setParams, state } from '../state'
import { SPAN } from '../timeline'
import { KeyLoad, partitionedGroups } from './KeyLoad'
import { servedText } from './Overview'

const PAGE = 50 // rows of the table

const trouble = (r: Range) => (!r.served ? 5 : r.stuck || isAlone(r) ? 4 : r.learners ? 3 : r.violates ? 2 : r.live < r.voters.length || r.paused || r.hot ? 1 : 0)
const ORDERS: Record<string, (range: Range) => number> = { load: lensValue('load'), size: lensValue('size'), epoch: r => r.epoch ?? 0, memory: r => usageOf(r)?.memory ?? 0 }

/** Shards answers: where is each shard or range, and which are not as they should be? */
export function Shards() {
  const c = cluster()
  const kind: Kind = param('kind') === 'ranges' ? 'ranges' : mainKind()
  const shards = kind === 'shards'
  const rows = shownRows()
  const match = matcher(param('q'))
  const sort = param('sort')
  const hits = useMemo(() => {
    const inRack = new Set(rows.flatMap(row => row.nodes).map(n => n.id))
    const order = Object.hasOwn(ORDERS, sort) ? ORDERS[sort] : trouble
    return c[kind].filter(r => (!match || match(r)) && (!param('at') || r.voters.some(id => inRack.has(id)))).sort((a, b) => order(b) - order(a))
  }, [c, kind, param('q'), param('at'), sort, sort && state.timeline.position])
  const shown = Number(param('rows')) || PAGE
  const groups = useMemo(() => (shards ? partitionedGroups() : []), [c, shards])
  const hasMemory = hits.slice(0, shown).some(r => usageOf(r)?.memory)

  const served = c.troubled.filter(r => r.kind === kind && r.served)
  const [short, stuck] = [served.filter(r => r.live < r.voters.length).length, served.filter(r => r.stuck).length]
  const but = list([
    ...(short > 0 ? [`${word(short)} ${verb(short === 1 ? 'has' : 'have')} a copy that ${verb('does')} not answer`] : []),
    ...(stuck > 0 ? [`${word(stuck)} ${verb('cannot')} move`] : []),
  ])
  const sortable = (order: string, text: string) => (
    <th class="r x" aria-sort={sort === order ? 'descending' : undefined}><button onClick={() => setParams({ sort: sort === order ? '' : order })}>{text}</button></th>
  )
  return (
    <Page title="Shards" headline={`${servedText(kind)}${but && '; ' + but}.`} command={shards ? `cairn shard ls ${(hits[0] ?? c.shards[0]).keyspace}` : 'cairn range ls'}>
      <div class="bar top">
        {c.shards.length > 0 && <Choice label="What to show" name="kind" options={{ shards: 'Shards', ranges: 'Metadata ranges' }} />}
        <Choice label="View" name="view" options={{ placement: 'Placement', heat: 'Load over time', ...(groups.length > 0 && { keys: 'Load over keys' }) }} />
        <label class="field">
          <span class="sr">Filter</span>
          <input placeholder="Filter: a name, a node, leader:NODE, moving, stuck" value={param('q')} spellcheck={false} onInput={e => setParams({ q: e.currentTarget.value })} />
        </label>
        <OnlyRack />
        {match && <span class="soft">{count(hits.length, 'match', 'matches')}</span>}
      </div>
      {param('view') === 'heat' ? <Heat ranges={hits} />
        : param('view') === 'keys' && groups.length > 0 ? <KeyLoad groups={groups} />
        : <Picture rows={rows} kind={kind} match={match} tools />}
      <section>
        <table class="list">
          <thead>
            <tr><th>{shards ? 'Shard' : 'Range'}</th><th>Copies</th>{shards && sortable('epoch', 'Epoch')}{shards && sortable('size', 'Size')}{hasMemory && sortable('memory', 'Memory')}{sortable('load', 'Requests/s')}<th>Note</th></tr>
          </thead>
          <tbody>{hits.slice(0, shown).map(range => <Line key={range.id} range={range} hasMemory={hasMemory} />)}</tbody>
        </table>
        {hits.length > shown && <p class="foot">{number(hits.length - shown)} more. <button class="text" onClick={() => setParams({ rows: `${shown + PAGE}` })}>Show {PAGE} more</button>, or filter.</p>}
        {match && hits.length === 0 && <p class="foot">Nothing matches “{param('q')}”. <button class="text" onClick={() => setParams({ q: '' })}>Clear the filter</button></p>}
      </section>
    </Page>
  )
}

/** matcher returns a test for all words of a filter, or nothing if it has none. */
function matcher(filter: string) {
  const tests = filter.split(/\s+/).filter(Boolean).map((term): ((range: Range) => boolean) => {
    const node = cluster().nodes.find(n => term === n.name || term === `leader:${n.name}`)
    if (node) return r => (term === node.name ? holders(r).includes(node.id) : r.leader === node.id)
    if (term === 'moving') return r => r.learners !== undefined
    if (term === 'stuck') return r => r.stuck !== undefined
    return r => r.name.includes(term) || r.keyspace.includes(term)
  })
  return tests.length > 0 ? (range: Range) => tests.every(test => test(range)) : undefined
}

function note(r: Range) {
  const { node } = cluster()
  if (!r.served) return r.live < r.quorum ? 'No majority' : lacksCopies(r) ? 'Too few copies in sync' : 'No leader'
  if (isAlone(r)) return `Only ${nodeList(r.inSync!)} is in sync`
  if (r.stuck) return sentence(r.stuck)
  if (r.learners) return `A copy is arriving on ${nodeList(r.learners)}`
  if (r.violates) return `Does not meet ${r.violates}`
  if (r.paused) return 'Paused'
  if (r.live < r.voters.length) return `No answer from ${nodeList(r.voters.filter(id => !node.get(id)?.up))}`
  if (outOfSync(r).length > 0) return `Not in sync on ${nodeList(outOfSync(r))}`
  if (r.sharedZone) return `A witness shares ${r.sharedZone} with a copy`
  if (r.hot) return 'Hot: splits cannot spread its load'
  if (r.upstream) return `Follows ${r.upstream}`
  return r.voters.some(id => isLeaving(node.get(id))) ? 'Waits for its turn to move' : ''
}

function Line({ range, hasMemory }: { range: Range; hasMemory: boolean }) {
  const usage = usageOf(range)
  return (
    <tr>
      <td><a href={href(rangePath(range))}><b>{range.name}</b></a> {range.kind === 'ranges' && <span class="soft long">{range.keyspace} {range.start}</span>}{(range.owns ?? range.span) && <span class="soft x">{range.owns ?? range.span}</span>}</td>
      <td class="copies">
        {holders(range).map(id => (
          <span>
            <Mark kind={pileOf(range, cluster().node.get(id))} /><Linked text={`n${id}`} />
            {roleOf(range, id) && <small class="soft"> {roleOf(range, id)}</small>}
          </span>
        ))}
      </td>
      {range.kind === 'shards' && <><td class="r x">{range.epoch}</td><td class="r x">{usage ? bytes(usage.bytes ?? 0) : '–'}</td></>}
      {hasMemory && <td class="r x">{usage?.memory ? bytes(usage.memory) : '–'}</td>}
      <td class="r x">{usage ? number(usage.rate) : '–'}</td>
      <td><Linked text={note(range)} /></td>
    </tr>
  )
}

const [HEAT_ROWS, HEAT_COLUMNS] = [200, 120]

/** Heat shows the load of the busiest ranges: one from top to bottom, and time from left to right. */
function Heat({ ranges }: { ranges: Range[] }) {
  const canvas = useRef<HTMLCanvasElement>(null)
  const { timeline } = state
  const rate = lensValue('load')
  const busiest = useMemo(() => ranges.toSorted((a, b) => rate(b) - rate(a)).slice(0, HEAT_ROWS).sort((a, b) => a.id - b.id), [ranges, timeline.position])
  const from = Math.max(moment() - SPAN, timeline.start)
  useLayoutEffect(() => {
    const all = busiest.map(range => timeline.series('usage', range.id))
    const top = all.flat().reduce((most, [, usage]) => Math.max(most, usage.rate), 10)
    const c = canvas.current!.getContext('2d')!
    c.clearRect(0, 0, HEAT_COLUMNS, all.length)
    c.fillStyle = getComputedStyle(canvas.current!).color
    all.forEach((series, y) => {
      for (let x = 0; x < HEAT_COLUMNS; x++) {
        const time = from + ((moment() - from) * (x + 1)) / HEAT_COLUMNS
        c.globalAlpha = 0.04 + 0.96 * Math.sqrt((series.findLast(([t]) => t <= time)?.[1].rate ?? 0) / top)
        c.fillRect(x, y, 1, 1)
      }
    })
  }, [busiest, document.documentElement.dataset.theme])
  return (
    <section class="heat">
      <p class="ys"><span>{busiest[0]?.name}</span><span>{busiest.at(-1)?.name}</span></p>
      <canvas ref={canvas} width={HEAT_COLUMNS} height={busiest.length} role="img" aria-label="Requests per second over time. The table has the latest values." />
      <p class="axis"><span>{clock(from)}</span><span>{clock(moment())}</span></p>
      <p class="foot">The stronger, the busier.{ranges.length > HEAT_ROWS && ` These are the ${HEAT_ROWS} busiest.`} Load is recorded only while a page is open.</p>
    </section>
  )
}
