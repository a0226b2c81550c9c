import { useMemo } from 'preact/hooks'
import { cluster, mainKind, noun, type Kind } from '../cluster'
import { capital, count, number, word } from '../format'
import { Bar, Command, Item, Page } from '../parts/common'
import { isOrAre, Linked, verb } from '../parts/text'
import { Picture } from '../picture/Picture'
import { shownRows } from '../picture/rows'
import { ProblemItem } from '../problems'
import { href, isPast, param } from '../state'
import { Database, databaseOf } from './Database'
import { RecentStories } from './Events'
import { Load } from './Load'
import { Progress } from './Operations'

const MOST_PROBLEMS = 5
const MOST_ROWS_ABOVE_PROBLEMS = 12 // a taller picture would push the problems off the screen
const MOST_DATABASES = 3 // each asks the cluster for its status

/** servedText says how many shards or ranges are served, without a full stop. */
export function servedText(kind: Kind) {
  const { info, troubled, [kind]: all } = cluster()
  const out = troubled.filter(r => r.kind === kind && !r.served).length
  if (info?.partial) return 'Only the nodes are known for this moment'
  if (out === 0) return all.length === 1 ? `The one ${noun(kind)} ${verb('is')} served` : `All ${count(all.length, noun(kind))} ${verb('are')} served`
  const caveat = info?.reporter ? '' : `, as far as n${info?.self} can tell`
  return out === all.length ? `No ${noun(kind)} ${verb('is')} served${caveat}` : `${number(out)} of ${count(all.length, noun(kind))} ${isOrAre(out)} not served${caveat}`
}

/** Overview answers: is everything served, and does anything need me? */
export function Overview() {
  const { nodes, operations, shards, info, problems } = cluster()
  const total = info?.problems ?? 0
  const shown = param('problems') ? problems : problems.slice(0, MOST_PROBLEMS)
  const active = operations.filter(op => op.active)
  const databases = useMemo(() => shards.filter(databaseOf), [shards])
  const needs = `${total === 0 ? 'Nothing' : `${capital(word(total))} thing${total > 1 ? 's' : ''}`} ${verb(total > 1 ? 'need' : 'needs')} you.`
  const known = total > 0 || (info?.surveyed && info.problems === 0)
  const rows = shownRows()
  const picture = <Picture rows={rows} kind={mainKind()} tools />
  const isPictureFirst = rows.length <= MOST_ROWS_ABOVE_PROBLEMS
  return (
    <Page title="Overview" headline={`${servedText(mainKind())}. ${known ? needs : ''}`.trim()} command="cairn status">
      <Promises />
      {isPictureFirst && picture}
      {total + active.length > 0 && (
        <div class="two lead">
          {total > 0 && (
            <section>
              <h2>Needs you</h2>
              <ul class="items">{shown.map(problem => <ProblemItem problem={problem} />)}</ul>
              {total > shown.length && (
                <p class="foot">
                  {number(total - shown.length)} more: {shown.length < problems.length ? <a href={href('overview', { problems: 'all' })}>show them</a> : <Command text="cairn status -o json" />}
                </p>
              )}
            </section>
          )}
          {active.length > 0 && <section><h2>Under way</h2><ul class="items">{active.map(op => <Progress key={op.id} op={op} />)}</ul></section>}
        </div>
      )}
      {!isPictureFirst && picture}
      {shards.length === 0 && !info?.partial && !isPast() && total === 0 && <NextSteps missing={3 - nodes.length} address={nodes[0]?.address} />}
      {databases.slice(0, MOST_DATABASES).map(range => <Database key={range.id} range={range} />)}
      {databases.length > MOST_DATABASES && <p class="foot"><a href={href('shards')}>{count(databases.length - MOST_DATABASES, 'more shard')}</a></p>}
      <div class="two lead"><RecentStories /><Load /></div>
    </Page>
  )
}

/** Promises has the first lines of cairn status. While a shard group has a problem too, a keyspace that serves gets one line. */
function Promises() {
  const { promises } = cluster()
  if (promises.length === 0) return null
  const isGroupTroubled = promises.some(p => p.shardGroup && !p.kept)
  return (
    <section class="promises" aria-label="Promises">
      <h2>Promises</h2>
      <ul class="items">
        {promises.map(({ summary, details = [], kept, shardGroup, unavailable, rebuilt = 0, missing = 0 }) => (
          <Item mark={kept ? 'copy' : unavailable ? 'dead' : 'stuck'} title={summary}>
            {(shardGroup || unavailable || !isGroupTroubled) && (
              <>
                {missing > 0 && <Bar part={rebuilt / (rebuilt + missing)} />}
                {details.map(line => <p><Linked text={capital(line)} /></p>)}
              </>
            )}
          </Item>
        ))}
      </ul>
    </section>
  )
}

/** NextSteps guides the operator of a new cluster. */
function NextSteps({ missing, address }: { missing: number; address: string }) {
  return (
    <section>
      <h2>Next steps</h2>
      <ul class="items">
        {missing > 0 && (
          <Item mark="out" title={`Start ${word(missing)} more ${missing > 1 ? 'nodes' : 'node'}`} text="With three nodes, any one may fail. A secure cluster also needs CAIRN_TOKEN, from cairn token create."
            actions={<Command text={`cairn start --store DIR --advertise HOST:7400 --join ${address}`} />} />
        )}
        <Item mark="gone" title="Store metadata" text="Every node serves etcd’s API." actions={<Command text={`etcdctl --endpoints ${address} put greeting hello`} />} />
        <Item mark="gone" title="Let Cairn manage a database" text="It decides where the copies of each shard live and which one leads. It never sees the data."
          actions={<Command text="cairn shard-group create --help" />} />
      </ul>
    </section>
  )
}
