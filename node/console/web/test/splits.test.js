// A hot spot splits a shard while no page is open.
import assert from 'node:assert/strict'
import { once } from 'node:events'
import { after, before, describe, it } from 'node:test'
import { accessible, Cluster, eventually, go, headline, launch, shows, visit } from './harness.js'

describe('splits and merges', () => {
  const cluster = new Cluster()
  const shards = async () => JSON.parse(await cluster.cairn('shard', 'ls', 'orders', '-o', 'json'))
  let browser
  before(async () => {
    browser = await launch()
    await cluster.startDatabase(['a', 'b', 'c'], 1, '--partition=key', '--wait')
    await cluster.cairn('shard', 'split', 'orders/0', '--key=user/5000', '--wait')
    await cluster.cairn('policy', 'set', '--keyspace=orders', 'split_load=50', 'max_shards=3')
    cluster.start('load', 'shardkv', 'load', '--group=orders', '--hot=1h', '--cairn', cluster.host).stdout.resume() // around user/2200
    await eventually(async () => assert.equal((await shards()).length, 3))
  })
  after(() => Promise.all([browser.close(), cluster.stop()]))

  it('draws the hot spot, and the split that it has caused', () => visit(browser, `http://${cluster.host}/#/shards`, async page => {
    await page.getByRole('button', { name: 'Load over keys' }).click()
    await page.locator('.bounds code', { hasText: /^user\/2[0-3]/ }).waitFor()
    await page.locator('.log li', { hasText: /orders\/1: .*split_load=50/ }).waitFor()
    const tick = page.locator('.ticks .shard_split[title*=split_load]')
    const canvas = page.locator('.keyload canvas')
    // The picture has three rows: the two halves of the hot shard, and the cold shard.
    const opacity = (x, y) => canvas.evaluate((c, [x, y]) => c.getContext('2d').getImageData(x * c.width, Math.round(y * c.height), 1, 1).data[3], [x, y])
    await eventually(async () => {
      const split = await tick.evaluate(i => parseFloat(i.style.left) / 100)
      const [earlier, later] = [split * 0.85, (split + 1) / 2]
      const [hot, cold] = [await opacity(later, 1 / 6), await opacity(later, 5 / 6)]
      assert.ok(cold > 0 && hot > 2 * cold, `the hot keys have the opacity ${hot}, and the cold ones ${cold}`)
      assert.ok(await opacity(later, 1 / 3) > Math.max(hot, await opacity(later, 1 / 2)), 'no line separates the new shards')
      assert.equal(await opacity(earlier, 1 / 3), await opacity(earlier, 1 / 6), 'the line starts before the split')
      const { width, height } = await canvas.boundingBox()
      await canvas.hover({ position: { x: earlier * width, y: height / 2 } })
      assert.match(await page.locator('.reading').innerText(), /orders\/1 on db\d, from the start to user\/5000, with \d+ requests/)
    })
    await accessible(page)
    await page.setViewportSize({ width: 360, height: 700 })
    await eventually(async () => assert.ok(await page.evaluate('document.documentElement.scrollWidth <= innerWidth')))
  }))

  it('explains where a shard came from, and where it went', () => visit(browser, `http://${cluster.host}/#/shards/orders/1`, async page => {
    await headline(page, 'orders/1 has ended in a split')
    const name = `orders/${(await shards())[0].shard}`
    await go(page, `shards/${name}`)
    await shows(page, /The split of orders\/1 created it: .*split_load=50/)
    await accessible(page)

    await cluster.kill('load')
    await cluster.cairn('policy', 'set', '--keyspace=orders', 'split_load=off')
    await cluster.cairn('shard', 'merge', name, '--wait')
    await headline(page, `${name} has ended in a merge`)
    await go(page, 'shards?view=keys')
    await page.locator('.ticks .shard_merged').waitFor()
  }))

  it('reports a hot key', () => visit(browser, `http://${cluster.host}/#/overview`, async page => {
    for (const hex of ['7a', '7a00']) await cluster.cairn('shard', 'split', `orders/${(await shards()).at(-1).shard}`, '--hex', hex, '--wait') // isolates z
    await cluster.cairn('policy', 'set', '--keyspace=orders', 'split_load=1', 'max_shards=default')
    await eventually(async () => {
      await once(cluster.start('put', 'shardkv', 'put', '--group=orders', '--cairn', cluster.host, 'z', 'hot'), 'exit')
      assert.match(await page.locator('main').innerText(), /splits cannot spread its load\s+Next: .*\s+.*from "z" to/)
    })
  }))
})
