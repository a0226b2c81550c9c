/** Points have an undefined value where it is unknown. The line has a gap there. */
export type Points = [time: number, value: number | undefined][]

interface Props {
  label: string
  /** lines are by their class in the style sheet. */
  lines: Record<string, Points>
  from: number
  to: number
  top: number
  /** log is for measures that differ by orders of magnitude. Its scale starts at 0.1. */
  log?: boolean
}

const HEIGHT = 64

/** peak returns the largest value of some lines, or 0. */
export const peak = (lines: Points[]) => lines.flat().reduce((most, [, value]) => Math.max(most, value ?? 0), 0)

/** Chart draws values that hold until the next one. */
export function Chart({ label, lines, from, to, top, log }: Props) {
  const x = (time: number) => ((Math.max(0, time - from) / Math.max(1, to - from)) * 600).toFixed(1)
  const share = (value: number) => (log ? Math.log(Math.max(value, 0.1) / 0.1) / Math.log(top / 0.1) : value / top)
  const y = (value: number) => (HEIGHT - 2 - Math.min(1, share(value)) * (HEIGHT - 4)).toFixed(1)
  const path = (points: Points) => points.map(([time, value], i) => {
    if (value === undefined) return ''
    const start = points[i - 1]?.[1] === undefined ? `M${x(time)} ${y(value)}` : `V${y(value)}`
    return `${start}H${x(points[i + 1]?.[0] ?? to)}`
  }).join('')
  return (
    <svg class="chart" viewBox={`0 0 600 ${HEIGHT}`} preserveAspectRatio="none" role="img" aria-label={label}>
      {Object.entries(lines).map(([style, points]) => points.length > 0 && <path class={style} d={path(points)} />)}
    </svg>
  )
}
