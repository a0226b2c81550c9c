// The layout of load over keys and time. A band is the load of one shard under one leader.

/** Load is the answer of ListShardLoad. */
export interface Load {
  bands: { shard: number; start: string; end: string; node_id: string; age_millis: number; duration_millis: number; rates: number[] }[]
  unix_micros: string
  step_millis: number
  unreachable: string[]
}

/** Band covers the rows [top, bottom) and the times [from, until). */
export interface Band {
  shard: number
  node: number
  top: number
  bottom: number
  from: number
  until: number
  rates: number[]
}

export interface Layout {
  bands: Band[]
  /** keys has the first key of each row, with one character for each byte. */
  keys: string[]
  from: number
  until: number
  step: number
}

/** A node measures once a second, so a band's first rate describes the second before it. */
const MEASURED = 1000
const LEAST_PERIOD = 30_000

/** layOut starts a row at each key that has bounded a shard. So the keys around a hot spot get the most room. */
export function layOut(load: Load, period: number): Layout {
  const now = Number(load.unix_micros) / 1000
  const keys = [...new Set(['', ...load.bands.flatMap(b => [atob(b.start), atob(b.end)])])].sort()
  const bands = load.bands.map(b => ({
    shard: b.shard, node: Number(b.node_id), rates: b.rates,
    top: keys.indexOf(atob(b.start)), bottom: b.end ? keys.indexOf(atob(b.end)) : keys.length,
    from: now - b.age_millis - MEASURED, until: now - b.age_millis + b.duration_millis + MEASURED,
  })).sort((a, b) => a.from - b.from)
  const from = Math.max(now - period, Math.min(now - LEAST_PERIOD, bands[0]?.from ?? now))
  return { bands, keys, from, until: now, step: load.step_millis }
}

export const rateAt = (layout: Layout, band: Band, time: number) => band.rates[Math.floor((time - band.from) / layout.step)] ?? band.rates.at(-1)!
/** bandAt returns the later band where two overlap, as the picture shows it. */
export const bandAt = (layout: Layout, row: number, time: number) => layout.bands.findLast(b => b.top <= row && row < b.bottom && b.from <= time && time < b.until)
/** across returns the position of a time, from 0 at the left edge to 1 at the right edge. */
export const across = (layout: Layout, time: number) => (time - layout.from) / (layout.until - layout.from)

export function formatKey(key: string, hashed: boolean) {
  const hex = (byte: string) => byte.charCodeAt(0).toString(16).padStart(2, '0')
  return hashed ? '0x' + [...key].map(hex).join('') : key.replace(/[^ -~]/g, byte => `\\x${hex(byte)}`)
}

/** paint shades each band by its requests per row, so a split changes the shade only if the halves differ in load. */
export function paint(canvas: HTMLCanvasElement, layout: Layout) {
  canvas.width = canvas.clientWidth * devicePixelRatio
  canvas.height = canvas.clientHeight * devicePixelRatio
  const c = canvas.getContext('2d')!
  const colour = (name: string) => getComputedStyle(canvas).getPropertyValue(name)
  const [heat, line] = [colour('--warn'), colour('--ink')]
  const x = (time: number) => Math.round(across(layout, time) * canvas.width)
  const y = (row: number) => Math.round((row / layout.keys.length) * canvas.height)
  const densest = Math.max(1, ...layout.bands.map(b => Math.max(...b.rates) / (b.bottom - b.top)))
  c.fillStyle = heat
  for (const b of layout.bands) {
    const height = y(b.bottom) - y(b.top)
    c.clearRect(x(b.from), y(b.top), x(b.until) - x(b.from), height)
    b.rates.forEach((rate, i) => {
      const left = x(b.from + i * layout.step)
      const right = x(i + 1 < b.rates.length ? b.from + (i + 1) * layout.step : b.until)
      c.globalAlpha = (rate / (b.bottom - b.top) / densest) ** 0.7
      c.fillRect(left, y(b.top), right - left, height)
    })
  }
  c.beginPath()
  for (const b of layout.bands) {
    for (const row of [b.top, b.bottom]) if (row > 0) c.rect(x(b.from), y(row), x(b.until) - x(b.from), devicePixelRatio)
  }
  c.fillStyle = line
  c.globalAlpha = Math.min(0.8, 30 / layout.keys.length) // many lines would hide the load
  c.fill()
}
