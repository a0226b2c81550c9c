import type { Entries, Event, Frame, Story } from './view'

/** SPAN is how far the time line reaches back, in milliseconds. */
export const SPAN = 3_600_000
const MAX_EVENTS = 20_000

interface Step {
  time: number
  changes: Map<string, [before: unknown, after: unknown]>
}

/** Timeline holds the view at one moment, and the steps that lead to every other. */
export class Timeline {
  /** entries is the view at the moment of the last seek. */
  readonly entries = new Map<string, unknown>()
  /** version changes with the entries, except for measurements. */
  version = 0
  /** events are sorted by time. */
  events: Event[] = []
  omitted = 0

  private latest = new Map<string, unknown>()
  private steps: Step[] = []
  private applied = 0 // steps

  add(frame: Frame) {
    const changes: Step['changes'] = new Map()
    if (frame.whole) for (const [key, before] of this.latest) changes.set(key, [before, undefined])
    for (const key in frame.set) changes.set(key, [this.latest.get(key), frame.set[key] ?? undefined])
    for (const [key, [, after]] of changes) put(this.latest, key, after)
    this.steps.push({ time: frame.time, changes })
    while (this.applied > 1 && this.steps[1].time < frame.time - SPAN) {
      this.steps.shift()
      this.applied--
    }
    if (frame.events) {
      const byId = new Map([...this.events, ...frame.events].map(e => [e.id, e])) // a node that restarts reads them again
      this.events = [...byId.values()].filter(e => e.time > frame.time - SPAN).sort((a, b) => a.time - b.time).slice(-MAX_EVENTS)
    }
    this.omitted += frame.omitted ?? 0
  }

  /** seek applies steps, or takes them back, until the entries are those of a moment. */
  seek(time: number) {
    while (this.applied < this.steps.length && this.steps[this.applied].time <= time) this.apply(this.steps[this.applied++], 1)
    while (this.applied > 0 && this.steps[this.applied - 1].time > time) this.apply(this.steps[--this.applied], 0)
  }

  get<K extends keyof Entries>(kind: K, id?: number | string) {
    return this.entries.get(id === undefined ? kind : `${kind}/${id}`) as Entries[K] | undefined
  }

  /**
   * stories returns the stories with their ids, oldest first, as they were known at the moment of the last seek. The node
   * tells none while no page is open, so the others appear as they are known now.
   */
  stories() {
    const pick = (entries: Map<string, unknown>) => [...entries].filter(([key]) => key.startsWith('story/')) as [string, Story][]
    const byId = new Map(pick(this.latest).filter(([, s]) => s.time))
    for (const [id, s] of pick(this.entries)) if (byId.has(id) || !s.time) byId.set(id, s)
    return [...byId].map(([id, s]) => ({ id, ...s })).sort((a, b) => (a.time || Number.MAX_VALUE) - (b.time || Number.MAX_VALUE))
  }

  /** series returns the values of an entry up to the current moment, each with the time at which it was set. */
  series<K extends keyof Entries>(kind: K, id: number) {
    return this.seriesWithGaps(kind, id).filter((point): point is [number, Entries[K]] => point[1] !== undefined)
  }

  /** seriesWithGaps is like series, but also has the times at which the entry was deleted. */
  seriesWithGaps<K extends keyof Entries>(kind: K, id: number) {
    const key = `${kind}/${id}`
    const values: [time: number, value: Entries[K] | undefined][] = []
    for (let i = 0; i < this.applied; i++) {
      const change = this.steps[i].changes.get(key)
      if (change) values.push([this.steps[i].time, change[1] as Entries[K] | undefined])
    }
    return values
  }

  /** after returns the time of the first step at or after a moment. */
  after(time: number) {
    return time < this.start ? time : this.steps.find(step => step.time >= time)?.time ?? time
  }

  /** start is the earliest moment that is known. */
  get start() {
    return this.steps[0]?.time ?? Infinity
  }

  /** position changes whenever the entries do. */
  get position() {
    return this.steps[this.applied - 1]?.time ?? 0
  }

  private apply(step: Step, side: 0 | 1) {
    for (const [key, values] of step.changes) {
      put(this.entries, key, values[side])
      if (!key.startsWith('load/') && !key.startsWith('usage/')) this.version++
    }
  }
}

function put(entries: Map<string, unknown>, key: string, value: unknown) {
  if (value === undefined) entries.delete(key)
  else entries.set(key, value)
}
