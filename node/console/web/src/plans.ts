// The changes that the console offers. Each is one call of the REST API, and one command.
import { call, type Safety } from './api'
import type { Node, Operation, Range } from './cluster'
import { quote } from './format'
import type { Plan } from './parts/Action'

interface Weakened {
  weakened?: { what: string }[]
}

/** warnings lets the dialog say which promises a change would weaken, before the operator confirms it. */
const warnings = ({ weakened = [] }: Weakened) => weakened.map(({ what }) => `This weakens a promise: ${what}.`)

const start = (operation: object) => async (dry_run: boolean) => {
  const answer = await call<Weakened & { steps: string[] }>('operations', { operation, dry_run })
  return [...warnings(answer), ...answer.steps]
}
const change = (path: string, change: string) => async (dry_run: boolean) => (await call(`${path}/change`, { change, dry_run }), [])

export const drain = (node: Node): Plan => ({
  label: 'Drain', question: `Drain n${node.id}?`, confirm: 'Drain it', command: `cairn node drain ${quote(node.name)}`,
  text: 'It hands over all that it leads, and gets nothing new until it is uncordoned. Its copies stay.',
  run: start({ kind: 'OPERATION_KIND_DRAIN', nodes: [node.id] }),
})

export const decommission = (node: Node): Plan => ({
  label: 'Decommission', question: `Decommission n${node.id}?`, confirm: 'Decommission it', command: `cairn node decommission ${quote(node.name)}`, danger: true,
  text: 'Its copies move to other nodes, and then it leaves the cluster for good.',
  run: start({ kind: 'OPERATION_KIND_DECOMMISSION', nodes: [node.id] }),
})

export const uncordon = (node: Node): Plan => ({
  label: 'Uncordon', question: `Uncordon n${node.id}?`, confirm: 'Uncordon it', command: `cairn node uncordon ${quote(node.name)}`,
  text: 'It may lead, and get new copies, again.',
  run: change(`nodes/${node.id}`, 'NODE_CHANGE_UNCORDON'),
})

export const hold = (node: Node): Plan => ({
  label: 'Wait 1 h for it', question: `Wait an hour for n${node.id}?`, confirm: 'Wait for it', command: `cairn node safe-to-stop ${quote(node.name)} --hold 1h`,
  text: 'Its copies are not rebuilt before then, so no other node should be stopped. This takes 10 s.',
  async run(dryRun) {
    const { safe, findings } = await call<Safety>('nodes/safe-to-stop', { node_ids: [node.id], hold_micros: dryRun ? 0 : 3600e6 })
    if (!safe) throw new Error(`The cluster cannot do without it: ${findings[0].what}.`)
    return []
  },
})

export const pause = (op: Operation): Plan => ({
  label: 'Pause', question: `Pause operation ${op.id}?`, confirm: 'Pause it', command: `cairn op pause ${op.id}`,
  text: 'It starts no further step until you resume it.',
  run: change(`operations/${op.id}`, 'OPERATION_CHANGE_PAUSE'),
})

export const resume = (op: Operation): Plan => ({
  label: 'Resume', question: `Resume operation ${op.id}?`, confirm: 'Resume it', command: `cairn op resume ${op.id}`,
  text: 'It continues where it has paused.',
  run: change(`operations/${op.id}`, 'OPERATION_CHANGE_RESUME'),
})

export const cancel = (op: Operation): Plan => ({
  command: `cairn op cancel ${op.id}`, danger: true, run: change(`operations/${op.id}`, 'OPERATION_CHANGE_CANCEL'),
  ...(op.rollout?.document
    ? { label: 'Roll back', question: `Stop the rollout of ${op.rollout.document} v${op.rollout.to}?`, confirm: 'Roll back', text: 'The nodes that have it return to what they had.' }
    : { label: 'Cancel', question: `Cancel operation ${op.id}?`, confirm: 'Cancel it', text: 'What has moved stays where it is.' }),
})

export interface RolloutPolicy {
  stages: string[]
  settle_millis: string
  bake_millis: string
}

/** rollOut brings a version of a document to all nodes, in the stages and at the pace of the document's last rollout. */
export function rollOut(document: string, to: number, stable: number, last: RolloutPolicy | null): Plan {
  const policy = last && { stages: last.stages, settle_millis: last.settle_millis, bake_millis: last.bake_millis }
  const flags = policy ? ` --stages ${quote(policy.stages.join())} --settle ${Number(policy.settle_millis) / 1000}s --bake ${Number(policy.bake_millis) / 1000}s` : ''
  const run = start({ kind: 'OPERATION_KIND_ROLLOUT', rollout: { kind: 'ROLLOUT_KIND_CONFIG', document, to, policy } })
  const text = 'One batch of nodes gets it at a time, and must stay healthy before the next follows.'
  return to < stable
    ? { label: `Roll back to v${to}`, question: `Roll ${document} back to v${to}?`, confirm: 'Roll back', danger: true, command: `cairn config rollback ${document} --to v${to}${flags}`, text, run }
    : { label: `Roll out v${to}`, question: `Roll out ${document} v${to}?`, confirm: 'Roll it out', command: `cairn config rollout ${document} --to v${to}${flags}`, text, run }
}

interface Constraint {
  kind: string
  key: string
  value: string
  replicas: number
}

interface Policy {
  placement: { constraints: Constraint[] } | null
}

const SIGNS: Record<string, string> = { CONSTRAINT_KIND_REQUIRED: '+', CONSTRAINT_KIND_FORBIDDEN: '-', CONSTRAINT_KIND_PREFERRED: '~' }
const format = (c: Constraint) => `${SIGNS[c.kind]}${c.key && c.key + '='}${c.value}${c.replicas ? ':' + c.replicas : ''}`

/** withoutConstraint finds the policy that gives a range a constraint: that of its shard, its keyspace or the cluster. It returns it without that. */
export async function withoutConstraint(range: Range, constraint: string) {
  const keyspace = range.keyspace
  for (const scope of [...(range.constraints ? [{ keyspace, shard: range.shard }] : []), { keyspace }, {}] as { keyspace?: string; shard?: number }[]) {
    const { stored } = await call<{ stored: Policy }>(`policy?${new URLSearchParams(scope as Record<string, string>)}`)
    const all = stored.placement?.constraints ?? []
    const constraints = all.filter(c => format(c) !== constraint)
    if (constraints.length < all.length) return { scope, policy: { ...stored, placement: { ...stored.placement, constraints } } }
  }
  throw new Error(`No policy has the constraint ${constraint} any more.`)
}

export function dropConstraint(range: Range, constraint: string, { scope, policy }: Awaited<ReturnType<typeof withoutConstraint>>): Plan {
  const [owner, flag] = scope.shard !== undefined ? [range.name, ` --shard ${range.name}`] : scope.keyspace ? [`all of ${scope.keyspace}`, ` --keyspace ${scope.keyspace}`] : ['the whole cluster', '']
  return {
    label: 'Drop the constraint', question: `Drop the constraint ${constraint}?`, confirm: 'Drop it', admin: true, text: `This changes the placement of ${owner}.`,
    command: `cairn policy set${flag} ${quote(`constraints=${policy.placement.constraints.map(format).join() || 'default'}`)}`,
    async run(dry_run) {
      const answer = await call<Weakened & { warnings: string[] }>('policy', { ...scope, policy, dry_run }, 'PUT')
      return [...warnings(answer), ...answer.warnings]
    },
  }
}
