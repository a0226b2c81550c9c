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

  // These tests run without PostgreSQL, so the test adds what its agent would report to the node's answer.
  it('uses the terms of PostgreSQL, and shows the backups', () => visit(browser, `http://${cluster.host}/#/shards`, async page => {
    const micros = day => `${Date.UTC(2030, 0, day) * 1000}`
    await page.route(/shard-groups\/orders\/shards/, async route => {
      const json = await (await route.fetch()).json()
      Object.assign(json.shards[0].copies.find(c => c.serves) ?? {}, {
        database: 'postgres',
        backup_problems: [{ cause: 'archiving fails: no space left' }],
        backups: {
          latest: { finished_unix_micros: micros(2) }, restorable_from_unix_micros: micros(1), restorable_until_unix_micros: micros(3),
          listed_unix_micros: micros(3), running_since_unix_micros: '0', next_unix_micros: '0',
        },
      })
      await route.fulfill({ json })
    })
    await go(page, 'shards/orders/0')
    for (const text of ['primary, in sync', 'standby, in sync', 'Timeline', 'no space left', 'Last backup 2030-01-02']) await shows(page, text)
    await shows(page, 'from 2030-01-01T00:00:00Z to 2030-01-03T00:00:00Z')
    await accessible(page)
    await page.unrouteAll({ behavior: 'ignoreErrors' })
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
