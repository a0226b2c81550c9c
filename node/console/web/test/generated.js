// Views that no test cluster can produce, behind the real files and headers of a node.
import { once } from 'node:events'
import fs from 'node:fs'
import http from 'node:http'

/** serveView serves the console of a node with a stream that has only the given frames. */
export async function serveView(node, frames) {
  const served = { streams: 0 }
  const server = http.createServer((request, response) => {
    if (request.url !== '/console/stream') {
      const forward = http.request(`http://${node}${request.url}`, answer => answer.pipe(response.writeHead(answer.statusCode, answer.headers)))
      return forward.on('error', () => response.destroy()).end()
    }
    served.streams++
    const send = (name, data) => response.write(`event: ${name}\ndata: ${JSON.stringify(data)}\n\n`)
    send('hello', { name: 'user test', mayOperate: true, mayAdmin: true })
    for (const frame of frames) send('frame', frame)
    send('time', Date.now())
    const timer = setInterval(() => send('time', Date.now()), 1000)
    response.on('close', () => clearInterval(timer))
  })
  await once(server.listen(0, '127.0.0.1'), 'listening')
  return Object.assign(served, { url: `http://127.0.0.1:${server.address().port}/`, close: () => server.close().closeAllConnections() })
}

/** withProblems returns the entries of a view with the given problems. */
const withProblems = (...problems) => ({
  cluster: { self: 1, reporter: 1, failedAfter: 300_000, problems: problems.length },
  ...Object.fromEntries(problems.map((problem, i) => [`problem/${i}`, problem])),
})

/** goldenProblems returns one problem of each kind, from the golden file of meta/diagnosis, whose test requires all kinds. */
export function goldenProblems() {
  const text = fs.readFileSync(new URL('../../../../meta/diagnosis/testdata/problems.txt', import.meta.url), 'utf8')
  const all = [...text.matchAll(/^(\w+) (\{.*)\n {2}(.*)\n {2}next: (.*)/gm)]
  return [...new Map(all.map(([, kind, subjects, cause, next]) => [kind, { kind, cause, next, ...JSON.parse(subjects) }])).values()]
}

/** clusterWithProblems has had the given problems for ten seconds. Before that, it was clusterWithSilentNode. */
export const clusterWithProblems = problems => [...clusterWithSilentNode(3), { time: Date.now() - 10_000, set: withProblems(...problems) }]

/** clusterWithSilentNode has one shard on its first three nodes. The third is silent, and the first has a warning. */
export function clusterWithSilentNode(nodes) {
  const now = Date.now()
  const set = { cluster: { self: 1, reporter: 1, failedAfter: 300_000 }, 'keyspace/orders': {} }
  for (let id = 1; id <= nodes; id++) {
    set[`node/${id}`] = { name: `db${id}`, address: `db${id}:7400`, locality: [`zone=z${id}`], groups: ['orders'], version: '0.4.0', state: 'active' }
  }
  set['range/1000'] = { keyspace: 'orders', shard: 0, voters: [1, 2, 3], leader: 1, epoch: 3 }
  Object.assign(set, withProblems(
    { kind: 'node_unreachable', nodes: [3], cause: 'cannot reach db3: connection refused', next: 'start it' },
    { kind: 'node_warning', nodes: [1], cause: 'db1: the certificate in --cert expired', next: 'replace it' },
  ))
  Object.assign(set['node/3'], { state: 'suspect', down: true, since: now - 40_000 })
  return [{ time: now - 40_000, whole: true, set }]
}

/** largeCluster has 1,000 nodes and 100,000 shards. Rack b7 has been silent for 40 s, one shard cannot leave its node, and events flood in. */
export function largeCluster() {
  const now = Date.now()
  const set = { cluster: { self: 1, reporter: 1, failedAfter: 300_000 }, 'keyspace/orders': {} }
  const zones = [[], [], []]
  for (let id = 1; id <= 1000; id++) {
    const zone = 'abc'[id % 3]
    const rack = zone + (1 + Math.floor((id - 1) / 100))
    zones[id % 3].push(id)
    set[`node/${id}`] = { name: `db${id}`, address: `db${id}:7400`, locality: [`zone=${zone}`, `rack=${rack}`], groups: ['orders'], version: id === 7 ? '1.1.0' : '1.2.0', state: 'active' }
    set[`load/${id}`] = { rate: 900 + (id % 70) * 10, sync: 4 + (id % 9) / 10, late: 1, trip: 0.5, disk: 40 }
  }
  for (let shard = 0; shard < 100_000; shard++) {
    const voters = zones.map((nodes, z) => nodes[(shard * (z * 6 + 1) + Math.floor(shard / 333) * z) % nodes.length])
    set[`range/${1000 + shard}`] = { keyspace: 'orders', shard, voters, leader: voters[Math.floor(shard / 7) % 3], epoch: 3 }
  }
  const silent = new Set(zones[1].filter(id => set[`node/${id}`].locality[1] === 'rack=b7'))
  const later = { 'node/3': { ...set['node/3'], state: 'leaving' } }
  for (const [key, entry] of Object.entries(set)) {
    const id = Number(key.split('/')[1])
    if (key.startsWith('node/')) later[key] = { ...(later[key] ?? entry), ...(silent.has(id) ? { state: 'suspect', down: true, since: now - 40_000 } : { deaf: [...silent] }) }
    if (silent.has(entry.leader)) later[key] = { ...entry, leader: entry.voters[0], epoch: 4 }
  }
  later['range/1000'] = { ...set['range/1000'], leader: set['range/1000'].voters[1], stuck: 'no node can take the replica' }
  Object.assign(later, withProblems(
    { kind: 'node_unreachable', nodes: [...silent], cause: `cannot reach ${silent.size} nodes in zone=b,rack=b7`, next: 'check its power' },
    { kind: 'cannot_move', ranges: [1000], cause: 'orders/0 cannot move: no node can take the replica', next: 'add a node' },
  ))
  const events = Array.from({ length: 200 }, (_, i) => ({ id: `1/${i}`, time: now - 40_000 + i, node: 1, kind: 'health', text: 'lost a peer' }))
  return [{ time: now - 600_000, whole: true, set }, { time: now - 40_000, set: later, events, omitted: 99_800 }]
}

export const MARKUP = '<img src=//example.com/x onerror=alert(1)>"\'&amp;'

/** hostileCluster has markup in every text. Nodes refuse such names, but a page must not depend on that. */
export function hostileCluster() {
  const time = Date.now() - 1000
  const node = { name: MARKUP, address: MARKUP, locality: [`zone=${MARKUP}`], attributes: [MARKUP], version: MARKUP, state: 'active', problem: MARKUP }
  return [{
    time, whole: true,
    set: {
      ...withProblems({ kind: MARKUP, cause: MARKUP, next: MARKUP, keyspace: MARKUP, shards: [0] }),
      'node/1': { ...node, documents: [{ name: MARKUP, version: 1, differences: [MARKUP] }] },
      [`keyspace/${MARKUP}`]: { constraints: MARKUP },
      'range/100': { keyspace: MARKUP, shard: 0, voters: [1], leader: 1, violates: MARKUP, stuck: MARKUP },
      'operation/1': { title: MARKUP, kind: 'drain', state: 'running', nodes: [1], created: time, changed: time, waiting: MARKUP, total: 1, left: 1 },
      [`document/${MARKUP}`]: { latest: 1, stable: 1, previous: 0 },
      'story/1/1': { time, topic: MARKUP, text: MARKUP, stepCount: 1, steps: [{ id: '1/1', time, node: 1, kind: 'refused', text: MARKUP }] },
    },
    events: [{ id: '1/1', time, node: 1, kind: 'refused', group: MARKUP, shard: 0, text: MARKUP }],
  }]
}
