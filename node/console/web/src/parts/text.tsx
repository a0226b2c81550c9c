// Sentences name nodes and ranges by their ids, as the planner does: n3, r104. Linked shows their names instead.
import { cluster, type Range } from '../cluster'
import { duration, list } from '../format'
import { href, isPast, moment, state } from '../state'

const IDS = /(?<![\w=/+~."-])(n\d+|r\d+|operation \d+)(?![\w=/"-])/g

export const nodePath = (name: string) => `nodes/${encodeURIComponent(name)}`
export const rangePath = (range: Range) => `shards/${range.name.split('/').map(encodeURIComponent).join('/')}`
export const nodeList = (ids: number[]) => list(ids.map(id => `n${id}`))

function resolve(id: string): { name: string; path?: string } {
  const number = Number(id.replace(/\D/g, ''))
  const node = id[0] === 'n' && cluster().node.get(number)
  const range = id[0] === 'r' && cluster().range.get(number)
  if (node) return { name: node.name, path: nodePath(node.name) }
  if (range) return { name: range.name, path: rangePath(range) }
  return { name: id, path: id[0] === 'o' ? `operations/${number}` : undefined }
}

/** named replaces the ids in a sentence by names. */
export const named = (text: string) => text.replace(IDS, id => resolve(id).name)

export function Linked({ text }: { text: string }) {
  const here = state.path.map(encodeURIComponent).join('/')
  const parts = text.split(IDS).map((part, i) => {
    if (i % 2 === 0) return part
    const { name, path } = resolve(part)
    return path && path !== here ? <a href={href(path)}>{name}</a> : name
  })
  return <>{parts}</>
}

const PAST = { is: 'was', are: 'were', does: 'did', do: 'did', has: 'had', have: 'had', cannot: 'could not', needs: 'needed', need: 'needed' }

/** verb returns a verb in the tense of the moment that is shown. */
export const verb = (present: keyof typeof PAST) => (isPast() ? PAST[present] : present)
export const isOrAre = (n: number) => verb(n === 1 ? 'is' : 'are')
export const elapsed = (time = moment()) => duration(moment() - time)

export function Ago({ time }: { time: number }) {
  return <time title={new Date(time).toString()}>{elapsed(time)} ago</time>
}
