// The types of the stream. ../../view.go documents them.

export interface Entries {
  cluster: { self: number; reporter?: number; failedAfter?: number; staleSince?: number; partial?: boolean; surveyed?: boolean; problems?: number }
  promise: { summary: string; details?: string[]; kept?: boolean; shardGroup?: boolean; unavailable?: boolean; rebuilt?: number; missing?: number }
  problem: {
    kind: string
    cause: string
    next: string
    nodes?: number[]
    keyspace?: string
    shards?: number[]
    ranges?: number[]
    operation?: number
    document?: string
  }
  node: {
    name: string
    address: string
    locality?: string[]
    attributes?: string[]
    groups?: string[]
    version: string
    state: string
    cordoned?: boolean
    draining?: boolean
    down?: boolean
    slow?: boolean
    since?: number
    hears?: number[]
    deaf?: number[]
    problem?: string
    documents?: { name: string; version: number; differences?: string[]; problem?: string }[]
  }
  load: { evidence?: string; rate: number; sync: number; late: number; trip: number; disk: number }
  keyspace: { constraints?: string; partition?: string; database?: { title: string; leader: string; follower: string; epoch?: string } }
  drill: { passed: boolean; ended: number; seconds: number; detail: string }
  range: {
    keyspace: string
    shard?: number
    start?: string
    span?: string
    owns?: string
    hot?: boolean
    voters: number[]
    learners?: number[]
    leader?: number
    epoch?: number
    paused?: boolean
    constraints?: string
    violates?: string
    stuck?: string
    witnesses?: number[]
    observers?: number[]
    inSync?: number[]
    minCopies?: number
    sharedZone?: string
    upstream?: string
  }
  usage: { rate: number; bytes?: number; memory?: number; lag?: Record<number, number> }
  operation: {
    title: string
    kind: string
    state: string
    nodes?: number[]
    range?: number
    created: number
    changed: number
    until?: number
    waiting?: string
    outcome?: string
    total: number
    left: number
    estimate?: number
    rollout?: Rollout
  }
  document: { latest: number; stable: number; previous: number }
}

export interface Rollout {
  document?: string
  from: number
  to: number
  stage?: string
  phase?: string
  passed?: number[]
  exempt?: number[]
  scope?: number[]
  verdict?: string
  failure?: string
  reverting?: boolean
}

export interface Event {
  id: string
  time: number
  node: number
  kind: string
  group?: string
  shard?: number
  related?: number[]
  range?: number
  peer?: number
  operation?: number
  text: string
}

/** Story is one cause with its consequences. The node folds the events into stories. */
export interface Story {
  /** time is that of the first step, or 0 for a present problem. */
  time: number
  topic: string
  text: string
  ongoing?: boolean
  warning?: boolean
  /** steps lacks the middle if there are many. */
  steps?: Event[]
  stepCount: number
}

export interface Frame {
  time: number
  whole?: boolean
  set?: Record<string, unknown>
  events?: Event[]
  omitted?: number
}

export interface Viewer {
  name: string
  mayOperate: boolean
  mayAdmin: boolean
}

/** Message is what the worker passes on: an event of the stream, or the reason why the stream has ended. */
export type Message =
  | { name: 'hello' | 'frame' | 'time'; data: string; received: number }
  | { name: 'lost'; status: number; reason: string }
