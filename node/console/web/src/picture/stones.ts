// The geometry of the picture. A stone is a copy or, if a row has many, several.
import { PILES, usageOf, type Pile, type Piles, type Range } from '../cluster'
import { sum } from '../format'

const MOST_STONES = 250 // in a row
const UNITS = [1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000]
const COLOURS: Record<Pile, string> = {
  lead: 'lead', copy: 'stone', observer: 'stone', witness: 'stone', dead: 'bad', stuck: 'warn', in: 'move', out: 'move', cut: 'warn',
}

export interface Grid {
  /** unit is the number of copies that a stone stands for. */
  unit: number
  lines: number
  /** pitch is the distance between stones, in pixels. */
  pitch: number
}

export interface Stone {
  pile: Pile
  /** range is the first one that the stone stands for. */
  range: Range
  opacity: number
}

/** stonesIn rounds problems and rare roles up, so that none is hidden. */
const stonesIn = (piles: Piles, pile: Pile, unit: number) => (pile === 'lead' || pile === 'copy' ? Math.round : Math.ceil)(piles[pile].length / unit)

export function gridFor(rows: Piles[], width: number): Grid {
  const most = Math.max(1, ...rows.map(piles => sum([...PILES], pile => piles[pile].length)))
  const unit = UNITS.find(u => most / u <= MOST_STONES) ?? UNITS.at(-1)!
  const stones = Math.max(1, ...rows.map(piles => sum([...PILES], pile => stonesIn(piles, pile, unit)))) + 2 // room for the fair share
  if (stones * 11 <= width) return { unit, lines: 1, pitch: Math.min(20, Math.floor(width / stones)) }
  for (let lines = 2; ; lines++) {
    const pitch = Math.min(unit > 1 ? 11 : 13, Math.floor(width / Math.ceil(stones / lines)))
    if (pitch >= 6 || lines === 8) return { unit, lines, pitch: Math.max(3, pitch) }
  }
}

/** lensValue returns what a lens shades stones by. */
export const lensValue = (lens: string) => (range: Range) => (lens === 'size' ? usageOf(range)?.bytes : usageOf(range)?.rate) ?? 0

/** stonesOf lists the stones of a row. With a shade, which is between 0 and 1, the healthy ones are sorted and shaded by it. */
export function stonesOf(piles: Piles, unit: number, dimmed: (pile: Pile, range: Range) => boolean, shade?: (range: Range) => number): Stone[] {
  return PILES.flatMap(pile => {
    const shaded = shade && (pile === 'lead' || pile === 'copy' || pile === 'observer')
    const ranges = shaded ? piles[pile].toSorted((a, b) => shade(b) - shade(a)) : piles[pile]
    return Array.from({ length: stonesIn(piles, pile, unit) }, (_, i) => {
      const range = ranges[i * unit]
      const opacity = shaded ? 0.12 + 0.88 * Math.sqrt(shade(range)) : 1
      return { pile, range, opacity: ranges.slice(i * unit, (i + 1) * unit).every(r => dimmed(pile, r)) ? 0.18 * opacity : opacity }
    })
  })
}

export const position = (grid: Grid, index: number) => ({ x: Math.floor(index / grid.lines) * grid.pitch + 2, y: (index % grid.lines) * grid.pitch + 2 })

export function indexAt(grid: Grid, x: number, y: number) {
  const line = Math.floor((y - 2) / grid.pitch)
  return line >= 0 && line < grid.lines ? Math.floor((x - 2) / grid.pitch) * grid.lines + line : -1
}

/** paint draws a row. share is the number of copies at which a line marks the fair share, or 0. */
export function paint(canvas: HTMLCanvasElement, grid: Grid, stones: Stone[], share: number, outlined: number) {
  const style = getComputedStyle(canvas)
  const colour = (name: string) => style.getPropertyValue(`--${name}`)
  const height = grid.lines * grid.pitch + 6
  canvas.style.height = `${height}px`
  canvas.width = canvas.clientWidth * devicePixelRatio
  canvas.height = height * devicePixelRatio
  const c = canvas.getContext('2d')!
  c.scale(devicePixelRatio, devicePixelRatio)
  const ground = colour('ground')
  const colours = Object.fromEntries(PILES.map(pile => [pile, colour(COLOURS[pile])]))
  const size = grid.pitch - (grid.pitch > 12 ? 2 : 1)
  stones.forEach(({ pile, opacity }, i) => {
    const { x, y } = position(grid, i)
    c.globalAlpha = opacity
    c.fillStyle = c.strokeStyle = colours[pile]
    paintStone(c, pile, x, y, size, ground)
  })
  c.fillStyle = c.strokeStyle = colour('ink')
  c.globalAlpha = 0.55
  if (share) c.fillRect(Math.ceil(share / grid.unit / grid.lines) * grid.pitch + 1, 0, 1, height)
  c.globalAlpha = c.lineWidth = 1
  if (outlined >= 0) c.strokeRect(position(grid, outlined).x - 1.5, position(grid, outlined).y - 1.5, size + 3, size + 3)
}

function paintStone(c: CanvasRenderingContext2D, pile: Pile, x: number, y: number, size: number, ground: string) {
  const radius = size > 5 ? 1.5 : 0
  const line = (c.lineWidth = size > 6 ? 1.5 : 1)
  const stroke = (x1: number, y1: number, x2: number, y2: number) => {
    c.moveTo(x + x1 * size, y + y1 * size)
    c.lineTo(x + x2 * size, y + y2 * size)
  }
  c.beginPath()
  if (pile === 'witness' || pile === 'observer') {
    c.arc(x + size / 2, y + size / 2, (size - line) / 2, 0, 2 * Math.PI)
    if (pile === 'observer') c.fill()
  } else if (pile === 'in' || pile === 'out' || pile === 'cut') {
    c.roundRect(x + line / 2, y + line / 2, size - line, size - line, radius)
    if (pile === 'in') c.fillRect(x, y + size / 2, size, size / 2)
    if (pile === 'cut') stroke(0.1, 0.9, 0.9, 0.1)
  } else {
    c.roundRect(x, y, size, size, radius)
    c.fill()
    c.beginPath()
    c.strokeStyle = ground
    if (pile === 'stuck') stroke(0.2, 0.5, 0.8, 0.5)
    if (pile === 'dead') stroke(0.27, 0.27, 0.73, 0.73)
    if (pile === 'dead') stroke(0.73, 0.27, 0.27, 0.73)
  }
  c.stroke()
}
