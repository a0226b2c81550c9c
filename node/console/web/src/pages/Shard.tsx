import { call, useAnswer, type Explanation } from '../api'
import { cluster, holders, isAlone, isLeaving, lacksCopies, nodeName, outOfSync, pileOf, roleOf, usageOf, type Node, type Range } from '../cluster'
import { bytes, capital, number, sentence } from '../format'
import { Facts, Missing, Page, Pending, Verdict } from '../parts/common'
import { Mark } from '../parts/Mark'
import { Linked, nodeList, verb } from '../parts/text'
import { href, idsParam, isPast, moment, param, setParams, state, toggleId } from '../state'
import type { Event } from '../view'
import { Backups, Connect, databaseOf, Drills, lagOf, Standbys, useShardStatus, type Cut, type ShardStatus } from './Database'
import { EventLog } from './Events'
import { Sieve } from './Sieve'

const involves = (e: Event, name: string) => [e.shard, ...(e.related ?? [])].some(id => `${e.group}/${id}` === name)

/** ShardPage answers, for a shard or a range: why is it here, why does it not move, and what if? */
export function ShardPage({ name }: { name: string }) {
  const { shards, ranges } = cluster()
  const range = ranges.find(r => r.name === name) ?? shards.find(r => r.name === name)
  if (range) return <Details range={range} />
  const cut = state.timeline.events.findLast(e => (e.kind === 'shard_split' || e.kind === 'shard_merged') && e.time <= moment() && involves(e, name))
  if (!cut) return <Missing what="shard or range" name={name} command="cairn status --ranges" />
  return (
    <Page title={name} headline={`${name} ${verb('has')} ended in a ${cut.kind === 'shard_split' ? 'split' : 'merge'}.`} command={`cairn events --shard ${name}`}>
      <p>Its keys belong to <a href={href('shards', { q: `${cut.group}/` })}>other shards of {cut.group}</a>.</p>
      <EventLog about={e => involves(e, name)} />
    </Page>
  )
}

function Details({ range }: { range: Range }) {
  const usage = usageOf(range)
  const path = `ranges/${range.id}/explain?from_node=${Number(param('from'))}`
  const answer = useAnswer(async () => (isPast() ? undefined : (await call<{ explanation: Explanation }>(path)).explanation), path + isPast(), state.timeline.version)
  const status = useShardStatus(range)
  return (
    <Page title={range.name} headline={`r${range.id} ${condition(range)}.`} command={`cairn ${range.kind === 'shards' ? 'shard' : 'range'} why ${range.name}`}>
      <Facts facts={{
        [range.kind === 'shards' ? 'Group' : 'Keyspace']: range.keyspace, 'From key': range.start, Span: range.span, Owns: range.owns, Epoch: range.epoch, Size: usage?.bytes && bytes(usage.bytes),
        Memory: usage?.memory && bytes(usage.memory), Load: usage && `${number(usage.rate)} requests/s`, Constraints: constraintsOf(range) ?? 'none',
      }} />
      <div class="two lead">
        <div>
          <Copies range={range} status={status} explanation={answer.value} />
          {databaseOf(range) && <><Standbys range={range} /><Connect range={range} status={status} /></>}
          {answer.value ? <Sieve range={range} explanation={answer.value} /> : (
            <section>
              <h2>What does the planner say?</h2>
              {range.stuck && <Verdict mark="stuck" text={sentence(range.stuck)} />}
              {isPast() ? <p class="foot">It explains its rules only for the present. Its decisions are among the events.</p> : <Pending answer={answer} />}
            </section>
          )}
        </div>
        <div>
          <Backups range={range} status={status} />
          {databaseOf(range) && <Drills range={range} />}
          {range.span && status && <Splits group={range.keyspace} status={status} />}
          <IfStopped range={range} leader={databaseOf(range)?.leader ?? 'leader'} />
          <EventLog about={e => (e.shard === undefined ? e.range === range.id : involves(e, range.name))} />
        </div>
      </div>
    </Page>
  )
}

function Splits({ group, status }: { group: string; status: ShardStatus }) {
  const title = (cut?: Cut) => `${cut?.from.length === 2 ? 'merge' : 'split'} of ${cut?.from.map(part => `${group}/${part.id}`).join(' and ')}`
  const origin = status.descriptor?.shard?.origin
  const leader = status.copies.find(c => c.serves)
  return (
    <section>
      <h2>Splits and merges</h2>
      {origin && <Verdict mark="copy" text={sentence(`the ${title(origin)} created it: ${origin.reason}`)} />}
      {status.copies.map(({ reshard: r }) => r && (r.state === 'RESHARD_STATE_CANCELLED'
        ? <Verdict mark="stuck" text={sentence(`the ${title(r.cut)} was cancelled: ${r.refusal}`)} />
        : <Verdict mark="in" text={sentence(`the ${title(r.cut)} is under way: ${r.waiting || r.cut?.reason}`)} />))}
      {leader?.triggers && <Verdict mark={leader.hot ? 'stuck' : 'copy'} text={sentence(leader.triggers)} />}
      <p class="foot"><a href={href('shards', { view: 'keys', group })}>See the load on the keys of {group}</a></p>
    </section>
  )
}

function condition(r: Range) {
  const { node } = cluster()
  const down = r.voters.filter(id => !node.get(id)?.up)
  const leaving = r.voters.filter(id => isLeaving(node.get(id)))
  if (r.live < r.quorum) return `${verb('is')} not served: ${r.live} of ${r.voters.length} copies answer, and ${r.quorum} are needed`
  if (lacksCopies(r)) return `${verb('is')} not served: too few of the copies that are in sync answer`
  if (r.upstream) return `${verb('is')} following ${r.upstream}, until it is promoted`
  if (!r.served) return `${verb('is')} not served: no copy leads it`
  const served = `${verb('is')} served${r.leader ? ` by n${r.leader}` : ''}`
  if (isAlone(r)) return `${served}, but no other copy ${verb('is')} in sync`
  if (r.learners) return `${served}, while a copy arrives on ${nodeList(r.learners)}`
  if (r.violates) return `${served}, but ${verb('does')} not meet the constraint ${r.violates}`
  if (r.stuck && down.length > 0) return `${served}, but its copy on ${nodeList(down)} ${verb('cannot')} be replaced`
  if (r.stuck) return `${served}, but ${verb('cannot')} ${leaving.length > 0 ? `leave ${nodeList(leaving)}` : 'move'}`
  if (down.length > 0) return `${served}; its copy on ${nodeList(down)} ${verb('does')} not answer`
  if (outOfSync(r).length > 0) return `${served}; its copy on ${nodeList(outOfSync(r))} ${verb('is')} not in sync`
  if (r.hot) return `${served}, but splits ${verb('cannot')} spread its load`
  if (r.sharedZone) return `${served}, but ${verb('has')} a witness and a copy in ${r.sharedZone}`
  if (leaving.length > 0) return `${served}, and ${verb('has')} to leave ${nodeList(leaving)}`
  return `${served}, and ${verb('is')} ${r.paused ? 'paused' : 'where it should be'}`
}

const constraintsOf = (range: Range) => range.constraints ?? state.timeline.get('keyspace', range.keyspace)?.constraints

/** hereBecause returns the strongest of the planner's goals that a copy serves. */
function hereBecause(range: Range, node: Node) {
  if (roleOf(range, node.id) === 'witness') return 'it votes, and needs no data'
  if (roleOf(range, node.id) === 'observer') return 'the policy asks for an observer'
  const has = (constraint: string) => [...(node.locality ?? []), ...(node.attributes ?? [])].includes(constraint.slice(1).replace(/:\d+$/, ''))
  const met = constraintsOf(range)?.split(',').find(c => c[0] !== '-' && has(c))
  if (met) return `its node meets ${met}`
  const alone = node.zone && range.voters.every(id => id === node.id || cluster().node.get(id)?.zone !== node.zone)
  return alone ? `it is the only copy in ${node.zone}` : 'it takes its share of the copies'
}

function describeRole(range: Range, id: number) {
  const role = roleOf(range, id)
  const silent = !cluster().node.get(id)?.up
  if (role) return silent ? `${role}, silent` : role
  const terms = databaseOf(range)
  const [leader, voter, learner] = terms ? [terms.leader, terms.follower, `new ${terms.follower}`] : ['leads', 'follows', 'arrives']
  const activity = silent ? 'silent' : id === range.leader ? leader : range.voters.includes(id) ? voter : learner
  return range.inSync ? `${activity}, ${range.inSync.includes(id) ? 'in sync' : 'not in sync'}` : activity
}

function Copies({ range, status, explanation }: { range: Range; status?: ShardStatus; explanation?: Explanation }) {
  const database = databaseOf(range)
  return (
    <section>
      <h2 class="sr">Copies</h2>
      <table class="own">
        <thead><tr><th>Copy on</th><th>Role</th>{database?.epoch && <th>{capital(database.epoch)}</th>}<th>Here because</th></tr></thead>
        <tbody>
          {holders(range).map(id => {
            const node = cluster().node.get(id)
            const chosen = explanation?.from_node === `${id}`
            const copy = status?.copies.find(c => c.node_id === `${id}`)
            const lag = lagOf(status, id)
            const observerLag = status && !database && roleOf(range, id) === 'observer' && (lag ? `it lags by ${lag}` : 'its lag is unknown')
            const remarks = [node && hereBecause(range, node), observerLag, copy?.waiting, copy?.warnings].flat().filter(Boolean)
            return (
              <tr key={id} class={chosen ? 'on' : ''}>
                <td>
                  <button aria-pressed={chosen} title="Ask where this copy could go" onClick={() => setParams({ from: `${id}` })}><Mark kind={pileOf(range, node)} /> <b>{nodeName(id)}</b></button>
                  {' '}<span class="soft x">{node?.zone}</span>
                </td>
                <td>{describeRole(range, id)}</td>
                {database?.epoch && <td>{Number(copy?.position?.epoch) || '–'}</td>}
                <td><Linked text={remarks.join('; ')} /></td>
              </tr>
            )
          })}
        </tbody>
      </table>
    </section>
  )
}

function IfStopped({ range, leader }: { range: Range; leader: string }) {
  const off = idsParam('off')
  const staysUp = (id: number) => !off.includes(id) && cluster().node.get(id)?.up
  const left = range.voters.filter(staysUp).length
  const remain = `${left} of ${range.voters.length} ${range.witnesses ? 'voters' : 'copies'} would be left`
  return (
    <section>
      <h2>What if its nodes stopped?</h2>
      <div class="seg" role="group" aria-label="Nodes that would stop">
        {range.voters.map(id => <button aria-pressed={off.includes(id)} onClick={() => toggleId('off', id)}>Stop {nodeName(id)}</button>)}
      </div>
      {off.length === 0 ? <p class="foot">Choose the nodes that would stop.</p>
        : left < range.quorum ? <Verdict mark="dead" text={`It would stop: ${remain}, and ${range.quorum} are needed.`} />
        : lacksCopies(range, staysUp) ? <Verdict mark="dead" text="It would stop: too few copies that are in sync would be left." />
        : <Verdict mark="lead" text={`${remain}. ${off.includes(range.leader ?? 0) ? `They would elect a new ${leader}.` : `Its ${leader} would continue.`}`} />}
    </section>
  )
}
