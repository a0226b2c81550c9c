import { call, useAnswer, type Explanation, type Forecast } from '../api'
import { cluster, isLeaving, type Range } from '../cluster'
import { number, sentence } from '../format'
import { Action } from '../parts/Action'
import { Bar, Item, Pending, Verdict } from '../parts/common'
import { Linked, named, nodeList } from '../parts/text'
import { cancel, dropConstraint, withoutConstraint } from '../plans'
import { param, setParams, state } from '../state'

const MOST_COLUMNS = 16

/** Sieve shows all nodes falling through the planner's rules. The rule that leaves none is why a copy stays. */
export function Sieve({ range, explanation }: { range: Range; explanation: Explanation }) {
  const without = explanation.sieve.find(rule => rule.constraint && rule.constraint === param('without'))
  const supposed = useAnswer(async () => {
    if (!without) return undefined
    const { scope, policy } = await withoutConstraint(range, without.constraint)
    return (await call<Forecast>('what-if', { ...scope, placement: policy.placement, range_id: range.id, from_node: explanation.from_node })).explanation
  }, `${range.id} ${explanation.from_node} ${without?.constraint}`, state.timeline.version)
  const shown = supposed.value ?? explanation
  return (
    <>
      <section>
        <h2>{named(question(explanation))}</h2>
        {without && (
          <p class="supposed">Without the constraint {without.constraint}. Nothing has been changed. <button class="text" onClick={() => setParams({ without: '' })}>Back to what is</button></p>
        )}
        {without && <Pending answer={supposed} />}
        {shown.sieve.length > 0 && <Rules rules={shown.sieve} />}
        <Verdict mark={shown.decision || shown.under_way ? 'in' : shown.stuck ? 'stuck' : 'lead'} text={verdict(shown, supposed.value !== undefined)} />
      </section>
      {explanation.stuck && <WaysOut range={range} explanation={explanation} />}
    </>
  )
}

function question({ from_node, stuck, under_way, decision }: Explanation) {
  const node = cluster().node.get(Number(from_node))
  if (under_way || decision) return 'Where does it go?'
  if (!node) return 'Which node could take another copy?'
  if (node.down) return `Why is the copy on n${node.id} not replaced?`
  return `Why does the copy on n${node.id} ${stuck || isLeaving(node) ? 'not move' : 'stay there'}?`
}

function verdict({ under_way, decision, reason }: Explanation, supposed: boolean) {
  if (under_way) return sentence(`Under way: ${under_way}`)
  return sentence(decision ? `The planner would ${supposed ? 'then' : 'next'} ${decision}: ${reason}` : reason)
}

function Rules({ rules }: { rules: Explanation['sieve'] }) {
  const { nodes } = cluster()
  const few = nodes.length <= MOST_COLUMNS
  let left = new Set(nodes.map(n => n.id))
  return (
    <table class="sieve">
      <thead>
        <tr>
          <th>A node can take this copy if it</th>
          {few ? nodes.map(n => <th class="cell"><span>{n.name}</span></th>) : <th>rules out</th>}
          <th class="r">left</th>
        </tr>
      </thead>
      <tbody>
        {rules.map(rule => {
          const before = left
          const excluded = new Set(rule.excluded.map(Number))
          const after = (left = new Set([...before].filter(id => !excluded.has(id))))
          const cell = (id: number) => (after.has(id) ? <td class="cell in"><i /><span class="sr">passes</span></td>
            : before.has(id) ? <td class="cell out"><i /><span class="sr">ruled out</span></td> : <td />)
          return (
            <tr class={before.size === 0 ? 'soft' : after.size === 0 ? 'last' : ''}>
              <th scope="row">{named(rule.text)} {rule.constraint && <button class="text" onClick={() => setParams({ without: rule.constraint })}>What if not?</button>}</th>
              {few ? nodes.map(n => cell(n.id)) : <td class="soft"><Linked text={nodeList([...excluded])} /><Bar part={after.size / nodes.length} kind="ink" /></td>}
              <td class="r"><b>{number(after.size)}</b></td>
            </tr>
          )
        })}
      </tbody>
    </table>
  )
}

function WaysOut({ range, explanation }: { range: Range; explanation: Explanation }) {
  const constraint = range.violates ?? explanation.sieve.findLast(rule => rule.constraint && rule.excluded.length > 0)?.constraint
  const owner = useAnswer(async () => (constraint ? withoutConstraint(range, constraint) : undefined), `${range.id} ${constraint}`, state.timeline.version).value
  const operation = cluster().operations.find(op => op.active && !op.rollout && op.nodes?.includes(Number(explanation.from_node)))
  const advice = [...new Set(explanation.advice)].filter(text => !text.endsWith(explanation.reason))
  return (
    <section>
      <h2>Ways out</h2>
      <ul class="items">
        {constraint && owner && <Item mark="out" title={`Do without the constraint ${constraint}`} actions={<Action plan={dropConstraint(range, constraint, owner)} />} />}
        {operation && <Item mark="out" title={`Keep n${explanation.from_node}, and cancel operation ${operation.id}`} actions={<Action plan={cancel(operation)} />} />}
        {advice.map(text => <Item mark="gone" title={sentence(text).slice(0, -1)} />)}
      </ul>
    </section>
  )
}
