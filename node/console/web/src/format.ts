const numbers = new Intl.NumberFormat('en-US', { maximumFractionDigits: 0 })

export const number = (n: number) => numbers.format(n)
export const count = (n: number, one: string, many = one + 's') => `${number(n)} ${n === 1 ? one : many}`
export const word = (n: number) => ['no', 'one', 'two', 'three', 'four', 'five', 'six', 'seven', 'eight', 'nine'][n] ?? number(n)
export const capital = (text: string) => text.charAt(0).toUpperCase() + text.slice(1)
export const millis = (ms: number) => (ms >= 1000 ? `${(ms / 1000).toFixed(1)} s` : `${ms < 10 ? ms.toFixed(1) : Math.round(ms)} ms`)
export const clock = (time: number) => new Date(time).toLocaleTimeString('en-GB')
export const median = (values: number[]) => values.toSorted((a, b) => a - b)[values.length >> 1] ?? 0
export const sum = <T>(items: T[], value: (item: T) => number) => items.reduce((total, item) => total + value(item), 0)

/** sentence completes a message of the node. One that starts with an id keeps its case, so that the id still becomes a link. */
export const sentence = (text: string) => (/^[nr]\d/.test(text) ? text : capital(text)).replace(/\.?$/, '.')

/** list joins the first few items, and counts the others. */
export function list(items: string[], most = 4) {
  const shown = items.length > most ? [...items.slice(0, most - 1), `${number(items.length - most + 1)} more`] : items
  return shown.length < 2 ? shown.join('') : `${shown.slice(0, -1).join(', ')} and ${shown.at(-1)}`
}

export function bytes(n: number) {
  const unit = Math.max(0, Math.min(4, Math.floor(Math.log2(n) / 10)))
  const value = n / 1024 ** unit
  return `${unit > 0 && value < 10 ? value.toFixed(1) : Math.round(value)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][unit]}`
}

export function duration(ms: number) {
  const s = Math.max(0, Math.round(ms / 1000))
  const two = (large: number, unit: string, small: number, smallUnit: string) => `${Math.floor(large)} ${unit}` + (small >= 1 ? ` ${Math.floor(small)} ${smallUnit}` : '')
  if (s < 60) return `${s} s`
  if (s < 600) return two(s / 60, 'min', s % 60, 's')
  if (s < 5400) return `${Math.round(s / 60)} min`
  return s < 86400 ? two(s / 3600, 'h', (s % 3600) / 60, 'min') : count(Math.floor(s / 86400), 'day')
}

/** quote makes a word safe to paste into a shell. */
export const quote = (text: string) => (/^[\w@%+=:,./-]+$/.test(text) ? text : `'${text.replaceAll("'", `'\\''`)}'`)
