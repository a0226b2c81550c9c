// A shard with two copies, a witness and an observer.
import assert from 'node:assert/strict'
import { after, before, describe, it } from 'node:test'
import { accessible, Cluster, eventually, go, headline, launch, shows, visit } from './harness.js'

describe('roles of copies', () => {
  const cluster = new Cluster()
  let browser
  before(async () => {
    browser = await launch()
    await cluster.startDatabase(['a', 'b', 'c', 'd'], 1, 'constraints=-zone=c,-zone=d',
      'witnesses=1', 'witness_constraints=+zone=c', 'observers=1', 'observer_constraints=+zone=d')
    await eventually(async () => assert.match(await cluster.cairn('shard', 'ls', 'orders'), /db4\(observer\)/))
    await cluster.replicated()
  })
  after(() => Promise.all([browser.close(), cluster.stop()]))

  it('draws each role as a different stone', () => visit(browser, `http://${cluster.host}/#/shards`, async page => {
    for (const pile of ['leading', 'following', 'observing', 'voting without data']) await shows(page, `1 ${pile}`)
  }))

  it('warns only when one copy is left in sync', () => visit(browser, `http://${cluster.host}/#/shards/orders/0`, async page => {
    await headline(page, 'is where it should be')
    await shows(page, 'follows, in sync')
    await shows(page, 'it votes, and needs no data')
    await shows(page, 'it lags by')
    await accessible(page)

    await cluster.cairn('node', 'drain', 'db2', '--wait')
    await cluster.kill('db2')
    await headline(page, 'no other copy is in sync')
    await go(page, 'shards')
    await shows(page, 'Only db1 is in sync')
    await go(page, 'overview')
    await shows(page, 'only one copy is in sync for 1 of 1 shards of orders')
  }))
})
