// What the database reports about the copies of a shard: their lag, the backups, and how to connect.
import { call, useAnswer } from '../api'
import { cluster, holders, outOfSync, pileOf, roleOf, usageOf, type Range } from '../cluster'
import { bytes, quote, sentence } from '../format'
import { Chart, peak, type Points } from '../parts/Chart'
import { Command, Facts, Verdict } from '../parts/common'
import { Mark } from '../parts/Mark'
import { elapsed, Linked, verb } from '../parts/text'
import { isPast, moment, now, state } from '../state'
import { SPAN } from '../timeline'

const REFRESH = 10_000 // milliseconds; backups change although the view does not
const LEAST_LAG_SCALE = 1 << 20 // bytes; a few records must not look like a peak

/** ShardStatus is a part of the message of that name in the REST API. */
export interface ShardStatus {
  descriptor?: { replicas: { replica_id: string; node_id: string }[]; shard?: { origin?: Cut } }
  copies: {
    node_id: string
    serves: boolean
    connection: string
    position?: { epoch: string; offset: string }
    waiting: string
    triggers: string
    hot: boolean
    reshard?: { cut?: Cut; state: string; waiting: string; refusal: string }
    warnings: string[]
    followers: { replica_id: string; caught_up: boolean; bytes_left: string; bytes_unapplied: string }[]
    archive?: { repository: string }
    backups?: BackupStatus
    backup_problems: { cause: string }[]
  }[]
}

export interface Cut {
  from: { id: number }[]
  reason: string
}

interface BackupStatus {
  listed_unix_micros: string
  latest?: { name: string; finished_unix_micros: string }
  restorable_from_unix_micros: string
  restorable_until_unix_micros: string
  running_since_unix_micros: string
  next_unix_micros: string
}

/** databaseOf returns the name and the terms that the storage of a shard has declared, if any. */
export const databaseOf = (range: Range) => state.timeline.get('keyspace', range.keyspace)?.database
const leaderOf = (status?: ShardStatus) => status?.copies.find(c => c.serves)

/** useShardStatus returns the present status of a shard. It is undefined for the past, and while the node does not answer. */
export function useShardStatus(range: Range) {
  const path = range.kind === 'shards' && !isPast() ? `shard-groups/${range.keyspace}/shards?first=${range.shard}&limit=1` : ''
  const ask = async () => (path ? (await call<{ shards: ShardStatus[] }>(path)).shards[0] : undefined)
  return useAnswer(ask, path, `${state.timeline.version} ${Math.floor(now() / REFRESH)}`).value
}

/** lagOf returns how far the copy on a node is behind according to the leader, or undefined if that is unknown. */
export function lagOf(status: ShardStatus | undefined, node: number) {
  const replica = status?.descriptor?.replicas.find(r => r.node_id === `${node}`)
  const follower = leaderOf(status)?.followers.find(f => f.replica_id === replica?.replica_id)
  if (!follower || (!follower.caught_up && follower.bytes_left === '0')) return undefined
  return bytes(Number(follower.bytes_left) + Number(follower.bytes_unapplied))
}

/** utc formats a time as the commands do, or returns '' for an unset one. */
const utc = (micros: string) => (micros === '0' ? '' : new Date(Number(micros) / 1000).toISOString().replace(/\.\d+/, ''))

/** Database sums up a shard for the overview. */
export function Database({ range }: { range: Range }) {
  const status = useShardStatus(range)
  return (
    <div class="two lead">
      <div><Standbys range={range} /><Connect range={range} status={status} /></div>
      <div><Backups range={range} status={status} /><Drills range={range} /></div>
    </div>
  )
}

/** Standbys names the primary, and draws the lag of each other copy. */
export function Standbys({ range }: { range: Range }) {
  const { title, leader, follower } = databaseOf(range)!
  const history = state.timeline.seriesWithGaps('usage', range.id)
  const standbys = holders(range).filter(id => id !== range.leader && roleOf(range, id) !== 'witness')
  const lines = standbys.map((id): Points => history.map(([time, usage]) => [time, usage?.lag?.[id]]))
  const top = Math.max(LEAST_LAG_SCALE, peak(lines))
  const from = Math.max(moment() - SPAN, history[0]?.[0] ?? state.timeline.start)
  const primary = range.upstream ? `${verb('is')} following ${range.upstream}` : `${verb('has')} ${range.leader ? `its ${leader} on n${range.leader}` : `no ${leader}`}`
  const charts = standbys.map((id, i) => {
    const node = cluster().node.get(id)
    const lag = range.leader && node?.up ? usageOf(range)?.lag?.[id] : undefined
    return (
      <figure key={id} class={lag === undefined ? 'unknown' : ''}>
        <figcaption>
          <Mark kind={lag === undefined && node?.up ? 'gone' : pileOf(range, node)} /> <Linked text={`n${id}`} />{' '}
          <span class="soft">{roleOf(range, id) ?? follower}{outOfSync(range).includes(id) && ', not in sync'}, lag</span> <b>{lag === undefined ? 'unknown' : bytes(lag)}</b>
        </figcaption>
        <Chart label={`The lag of ${node?.name}`} lines={{ this: lines[i] }} from={from} to={moment()} top={top} />
      </figure>
    )
  })
  return (
    <section class="standbys">
      <h2><Linked text={`${title} r${range.id} ${primary}`} /></h2>
      <div class="charts fit">{charts}</div>
      <p class="foot">{charts.length > 0 ? `The last ${elapsed(from)}, from 0 to ${bytes(top)}. The lag is unknown where a line has a gap.` : `It ${verb('has')} no ${follower}.`}</p>
    </section>
  )
}

function Unreported({ range }: { range: Range }) {
  return <Verdict mark="gone" text={isPast() ? 'This is known only for the present.' : `This is unknown, because no ${databaseOf(range)?.leader ?? 'leader'} has reported it.`} />
}

export function Connect({ range, status }: { range: Range; status?: ShardStatus }) {
  // An operator pastes this into a shell, and the database may be hostile. So it must not pass for a client's option,
  // and the database does not get to name that client.
  const url = leaderOf(status)?.connection.match(/^[a-z][a-z0-9+.-]*:\/\/[!-~]+$/)?.[0]
  const roots = `${range.keyspace}-ca.crt`
  return (
    <section class="connect">
      <h2>How to connect</h2>
      {url ? <>
        <p class="acts">
          {url.includes(roots) && <Command text={`cairn ca export --group ${quote(range.keyspace)} > ${quote(roots)}`} />}
          <Command text={quote(url)} />
        </p>
        <p class="foot">
          Give this URL to your client. {url.includes('USER') && 'Replace the words in capitals. '}
          {!url.includes(roots) && "It does not make the client verify the server with the group's CA."}
        </p>
      </> : <Unreported range={range} />}
    </section>
  )
}

function RestorableWindow({ backups }: { backups?: BackupStatus }) {
  if (!backups) return <Verdict mark="stuck" text="Cairn takes no backups of it, and so cannot restore it." />
  if (backups.latest) return <Verdict mark="lead" text={`It can be restored to any time from ${utc(backups.restorable_from_unix_micros)} to ${utc(backups.restorable_until_unix_micros)}.`} />
  return utc(backups.listed_unix_micros) ? <Verdict mark="stuck" text="It has no backup, so it cannot be restored." /> : <Verdict mark="gone" text="Its repository has not been read yet." />
}

function backupFacts(backups: BackupStatus) {
  const running = utc(backups.running_since_unix_micros)
  return {
    'Last backup': backups.latest && utc(backups.latest.finished_unix_micros),
    'Running since': running,
    'Next backup': !running && (utc(backups.next_unix_micros) || (utc(backups.listed_unix_micros) ? 'not scheduled' : 'unknown')),
  }
}

export function Backups({ range, status }: { range: Range; status?: ShardStatus }) {
  const leader = leaderOf(status)
  const problems = status?.copies.flatMap(c => c.backup_problems.map(p => `n${c.node_id}: ${p.cause}`)) ?? []
  if (!databaseOf(range) && !leader?.backups && problems.length === 0) return null
  return (
    <section class="backups">
      <h2>Backups</h2>
      {leader?.backups && <Facts facts={{ ...backupFacts(leader.backups), Repository: leader.archive?.repository }} />}
      {leader?.position ? <RestorableWindow backups={leader.backups} /> : <Unreported range={range} />}
      {problems.map(text => <Verdict mark="dead" text={sentence(text)} />)}
    </section>
  )
}

const DRILL_TIMES = { switchover: 'Writes paused for', restore: 'It took' }

/** Drills shows the last result of each part of a drill. */
export function Drills({ range }: { range: Range }) {
  const shard = `${range.keyspace}/${range.shard}`
  const verdicts = Object.entries(DRILL_TIMES).map(([part, time]) => {
    const last = state.timeline.get('drill', `${shard}/${part}`)
    if (!last) return <Verdict mark="gone" text={`No ${part} has been tested.`} />
    const ended = utc(`${last.ended * 1000}`)
    return last.passed
      ? <Verdict mark="lead" text={`A ${part} passed at ${ended}. ${time} ${last.seconds.toFixed(1)} s.`} />
      : <Verdict mark="dead" text={`A ${part} failed at ${ended}: ${last.detail}.`} />
  })
  return (
    <section class="drills">
      <h2>Last drill</h2>
      {verdicts}
      <p class="acts"><Command text={`cairn drill ${quote(shard)}`} /></p>
    </section>
  )
}
