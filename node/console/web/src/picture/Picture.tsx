import { useLayoutEffect, useMemo, useRef, useState } from 'preact/hooks'
import { cluster, held, noun, PILES, usageOf, type Kind, type Pile, type Piles, type Range } from '../cluster'
import { bytes, number, sum } from '../format'
import { Choice } from '../parts/common'
import { Mark } from '../parts/Mark'
import { named, nodeList, rangePath } from '../parts/text'
import { href, param, setParams, state } from '../state'
import { fairShares, pilesOf, rowNote, takesCopies, type Row } from './rows'
import { gridFor, indexAt, lensValue, paint, position, stonesOf, type Grid, type Stone } from './stones'

const LEGEND: Record<Pile, string> = {
  lead: 'leading', copy: 'following', observer: 'observing', witness: 'voting without data',
  dead: 'not served', stuck: 'cannot move', in: 'arriving', out: 'to leave', cut: 'not heard',
}

interface Props {
  rows: Row[]
  kind: Kind
  tools?: boolean
  /** match dims the other ranges. It must change only with the address. */
  match?: (range: Range) => boolean
  /** arriving has, by node, the copies that the planner would add. */
  arriving?: Map<number, Range[]>
}

/** Cursor is the stone under the pointer, or the one that the arrow keys have reached. */
type Cursor = { row: number; index: number } | undefined

/** Picture shows every copy on every node. */
export function Picture({ rows, kind, tools, match, arriving }: Props) {
  const section = useRef<HTMLElement>(null)
  const [width, setWidth] = useState(600)
  const [cursor, setCursor] = useState<Cursor>()
  useLayoutEffect(() => setWidth(section.current!.querySelector('canvas')?.clientWidth || width))

  const lens = param('lens') === 'load' || param('lens') === 'size' ? param('lens') : ''
  const { piles, grid, stones, shares } = useMemo(
    () => layOut({ rows, kind, match, arriving }, lens, width),
    [cluster(), kind, rows.map(r => r.name).join(), width, arriving, lens, lens && state.timeline.position, param('pile'), param('q')],
  )
  const pointed = cursor && stones[cursor.row]?.[cursor.index]
  const open = (at: Cursor) => {
    const stone = at && stones[at.row]?.[at.index]
    if (stone) location.hash = grid.unit > 1 ? rows[at.row].href : href(rangePath(stone.range))
  }
  const walk = (e: KeyboardEvent) => {
    if (e.target !== section.current) return
    if (e.key === 'Enter') open(cursor)
    const step = { ArrowUp: [-1, 0], ArrowDown: [1, 0], ArrowLeft: [0, -1], ArrowRight: [0, 1] }[e.key]
    if (!step || rows.length === 0) return
    e.preventDefault()
    const row = clamp(cursor ? cursor.row + step[0] : 0, rows.length)
    setCursor({ row, index: clamp(cursor ? cursor.index + step[1] : 0, stones[row].length) })
  }

  return (
    <section ref={section} class={`pic ${rows[0]?.isRack ? 'racks' : ''}`} tabIndex={0} onKeyDown={walk} onBlur={() => setCursor(undefined)}
      style={{ '--who': `${Math.min(30, Math.max(...rows.map(r => r.name.length + r.detail.length), 4) + 2)}ch` }}
      aria-label={`Placement of every ${noun(kind)}. Arrow keys move from copy to copy, and Enter opens one.`}>
      <h2 class="sr">Placement</h2>
      <div class="bar">
        <Legend piles={piles} kind={kind} unit={grid.unit} fair={shares.some(Boolean)} />
        {tools && (
          <span class="tools">
            {!param('if') && <a class="go" href={href('what-if')}>What if…</a>}
            <Choice label="Shade stones by" name="lens" options={{ role: 'Role', load: 'Load', ...(kind === 'shards' && { size: 'Size' }) }} />
          </span>
        )}
      </div>
      <div class="heads" aria-hidden="true"><span /><span /><span>copies</span><span>leaders</span><span /></div>
      {[...Map.groupBy(rows.keys(), i => rows[i].zone)].map(([zone, members]) => (
        <div class="zone" key={zone}>
          <p>{zone}</p>
          <div>
            {members.map(i => (
              <PictureRow key={rows[i].name} row={rows[i]} piles={piles[i]} grid={grid} stones={stones[i]} share={shares[i]} width={width}
                outlined={grid.unit === 1 && pointed ? stones[i].findIndex(s => s.range === pointed.range) : cursor?.row === i && pointed ? cursor.index : -1}
                tip={cursor?.row === i && pointed ? cursor.index : -1}
                onPoint={index => setCursor(index < 0 ? undefined : { row: i, index })} onOpen={index => open({ row: i, index })} />
            ))}
          </div>
        </div>
      ))}
    </section>
  )
}

const clamp = (i: number, length: number) => Math.max(0, Math.min(length - 1, i))

function layOut({ rows, kind, match, arriving }: Props, lens: string, width: number) {
  const piles = rows.map(row => {
    const own = pilesOf(row, kind)
    return { ...own, in: [...own.in, ...row.nodes.flatMap(n => arriving?.get(n.id) ?? []).filter(range => range.kind === kind)] }
  })
  const grid = gridFor(piles, width)
  const value = lensValue(lens)
  const top = lens ? cluster()[kind].reduce((most, range) => Math.max(most, value(range)), 1) : 1
  const only = param('pile')
  const dimmed = (pile: Pile, range: Range) => (only !== '' && pile !== only) || (match !== undefined && !match(range))
  const fair = fairShares(kind)
  return {
    piles, grid,
    stones: piles.map(own => stonesOf(own, grid.unit, dimmed, lens ? range => value(range) / top : undefined)),
    shares: rows.map(row => fair.get(row.nodes[0].zone)! * row.nodes.filter(n => takesCopies(n, kind)).length),
  }
}

function Legend({ piles, kind, unit, fair }: { piles: Piles[]; kind: Kind; unit: number; fair: boolean }) {
  return (
    <div class="legend">
      <span>{unit > 1 ? `Each stone is ${unit} copies; problems are rounded up.` : `Each stone is a copy of a ${noun(kind)}.`}</span>
      {PILES.map(pile => {
        const total = sum(piles, own => own[pile].length)
        const chosen = param('pile') === pile
        return (total > 0 || chosen) && (
          <button key={pile} aria-pressed={chosen} onClick={() => setParams({ pile: chosen ? '' : pile })}><Mark kind={pile} /><b>{number(total)}</b> {LEGEND[pile]}</button>
        )
      })}
      {fair && <span class="fair"><i />fair share</span>}
    </div>
  )
}

interface RowProps {
  row: Row
  piles: Piles
  grid: Grid
  stones: Stone[]
  share: number
  width: number
  /** outlined and tip are indexes of stones, or -1. */
  outlined: number
  tip: number
  onPoint(index: number): void
  onOpen(index: number): void
}

function PictureRow({ row, piles, grid, stones, share, width, outlined, tip, onPoint, onOpen }: RowProps) {
  const canvas = useRef<HTMLCanvasElement>(null)
  const looks = useMemo(() => stones.map(s => s.pile + s.opacity).join(), [stones])
  useLayoutEffect(
    () => paint(canvas.current!, grid, stones, share, outlined),
    [looks, grid.unit, grid.lines, grid.pitch, share, outlined, width, document.documentElement.dataset.theme],
  )
  const under = (e: MouseEvent) => indexAt(grid, e.offsetX, e.offsetY)
  const note = rowNote(row) ?? (piles.in.length > 0 ? (['in', `${number(piles.in.length)} arriving`] as const) : undefined)
  return (
    <div class="row">
      <a class="who" href={row.href} title={row.name}><b>{row.name}</b> {row.detail}</a>
      <div class="stones">
        <canvas ref={canvas} role="img" aria-label={`${row.name}: ${held(piles)} copies, ${piles.lead.length} leaders`}
          onPointerMove={e => e.pointerType === 'mouse' && under(e) !== tip && onPoint(under(e))} onPointerLeave={e => e.pointerType === 'mouse' && onPoint(-1)}
          onClick={e => (under(e) === tip ? onOpen : onPoint)(under(e)) /* a finger looks first, and opens with the second tap */} />
        {tip >= 0 && <Tip stone={stones[tip]} grid={grid} index={tip} width={width} />}
      </div>
      <span class="n">{number(held(piles))}<i> {held(piles) === 1 ? 'copy' : 'copies'}</i></span>
      <span class="n">{number(piles.lead.length)}</span>
      <span class="note">{note && <><Mark kind={note[0]} /><span title={note[1]}>{note[1]}</span></>}</span>
    </div>
  )
}

function Tip({ stone: { range, pile }, grid, index, width }: { stone: Stone; grid: Grid; index: number; width: number }) {
  const { x, y } = position(grid, index)
  const usage = usageOf(range)
  return (
    <p class="tip" role="status" style={{ left: `${Math.max(0, Math.min(x - 12, width - 260))}px`, top: `${y + grid.pitch + 6}px` }}>
      {grid.unit > 1 && `Up to ${grid.unit} copies, such as `}<b>{range.name}</b>{range.kind === 'ranges' && ` of ${range.keyspace}`}: {LEGEND[pile]}<br />
      {named(`${range.leader ? `led by n${range.leader}; ` : ''}${range.witnesses ? 'voters' : 'copies'} on ${nodeList(range.voters)}`)}<br />
      {usage && `${usage.bytes ? bytes(usage.bytes) + ', ' : ''}${number(usage.rate)} requests/s`}
    </p>
  )
}
