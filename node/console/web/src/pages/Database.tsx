// What the database reports about the copies of a shard: their positions, and the backups.
import { bytes, sentence } from '../format'
import { Facts, Verdict } from '../parts/common'

/** ShardStatus is a part of the message of that name in the REST API. */
export interface ShardStatus {
  descriptor?: { replicas: { replica_id: string; node_id: string }[]; shard?: { origin?: Cut } }
  copies: {
    node_id: string
    serves: boolean
    database: string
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

export const isPostgres = (status?: ShardStatus) => status?.copies.some(c => c.database === 'postgres') ?? false

/** lagOf returns how far the copy on a node is behind according to the leader, or undefined if that is unknown. */
export function lagOf(status: ShardStatus | undefined, node: number) {
  const replica = status?.descriptor?.replicas.find(r => r.node_id === `${node}`)
  const follower = status?.copies.find(c => c.serves)?.followers.find(f => f.replica_id === replica?.replica_id)
  if (!follower || (!follower.caught_up && follower.bytes_left === '0')) return undefined
  return bytes(Number(follower.bytes_left) + Number(follower.bytes_unapplied))
}

/** utc formats a time as the commands do, or returns '' for an unset one. */
const utc = (micros: string) => (micros === '0' ? '' : new Date(Number(micros) / 1000).toISOString().replace(/\.\d+/, ''))

function describeWindow(backups: BackupStatus) {
  if (backups.latest) return `It can be restored to any time from ${utc(backups.restorable_from_unix_micros)} to ${utc(backups.restorable_until_unix_micros)}.`
  return utc(backups.listed_unix_micros) ? 'It has no backup, so it cannot be restored.' : 'Its repository has not been read yet.'
}

export function Backups({ status }: { status?: ShardStatus }) {
  const { backups, archive } = status?.copies.find(c => c.serves) ?? {}
  const problems = status?.copies.flatMap(c => c.backup_problems.map(p => `n${c.node_id}: ${p.cause}`)) ?? []
  if (!backups && problems.length === 0) return null
  return (
    <section>
      <h2>Backups</h2>
      {backups && <>
        <Facts facts={{
          'Last backup': backups.latest && utc(backups.latest.finished_unix_micros), 'Running since': utc(backups.running_since_unix_micros),
          Next: utc(backups.next_unix_micros), Repository: archive?.repository,
        }} />
        <Verdict mark={backups.latest ? 'lead' : 'stuck'} text={describeWindow(backups)} />
      </>}
      {problems.map(text => <Verdict mark="dead" text={sentence(text)} />)}
    </section>
  )
}
