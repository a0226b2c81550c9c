// Views that are very large, or hostile.
import assert from 'node:assert/strict'
import path from 'node:path'
import { after, before, describe, it } from 'node:test'
import { clusterWithProblems, clusterWithSilentNode, goldenProblems, hostileCluster, largeCluster, MARKUP, serveView } from './generated.js'
import { accessible, Cluster, eventually, go, headline, launch, shows, visit } from './harness.js'

let browser
before(async () => void (browser = await launch()))
after(() => browser.close())

describe('generated views', () => {
  const cluster = new Cluster()
  before(async () => {
    cluster.start('node', 'cairn', 'start', '--store', path.join(cluster.dir, 'store'), '--listen', cluster.host).stdout.resume()
    await eventually(() => fetch(`http://${cluster.host}/`))
  })
  after(() => cluster.stop())

  it('explains a node without a cluster', () => visit(browser, `http://${cluster.host}/`, page => headline(page, 'This node cannot show a cluster')))

  it('shows 1,000 nodes and 100,000 shards as 30 rows', async t => {
    const view = await serveView(cluster.host, largeCluster())
    t.after(view.close)
    await visit(browser, view.url, async page => {
      await headline(page, 'All 100,000 shards are served. Two things need you.')
      await shows(page, 'nodes in zone=b,rack=b7')
      await page.locator('a[href*="at=b7"]', { hasText: 'Show the rack' }).waitFor()
      assert.equal(await page.locator('canvas').count(), 30)
      await page.keyboard.press('2')
      await shows(page, '1.1.0 on db7')
      await page.keyboard.press('6')
      await page.getByRole('checkbox', { name: 'Every single event' }).check()
      await shows(page, '99,800 events came too fast')
    })
  })

  it('promises a rebuild only if a node is free, and shows the warnings of nodes', async t => {
    for (const [nodes, want] of [[3, 'No other node can take its'], [4, 'Cairn rebuilds its']]) {
      const view = await serveView(cluster.host, clusterWithSilentNode(nodes))
      t.after(view.close)
      await visit(browser, view.url, async page => {
        await shows(page, want)
        await shows(page, 'the certificate in --cert expired')
      })
    }
  })

  it('keeps the picture of a small cluster on the first screen while copies are missing', async t => {
    const frames = clusterWithSilentNode(9)
    for (const [rank, name] of ['orders', 'root', 'meta', 'default'].entries()) {
      const details = [`${name} misses a copy`, 'repair: 0 of 1 copy rebuilt']
      frames[0].set[`promise/${rank}`] = { summary: `${name}: PROMISE NOT KEPT`, shardGroup: rank === 0, details, missing: 1 }
    }
    const view = await serveView(cluster.host, frames)
    t.after(view.close)
    await visit(browser, view.url, async page => {
      await shows(page, 'Orders misses a copy')
      const { y, height } = await page.locator('canvas').last().boundingBox()
      assert.ok(y + height < 800, `the picture ends at ${y + height} px`)
    })
  })

  it('shows the keys, the memory and the load of a shard', async t => {
    const frames = clusterWithSilentNode(3)
    frames[0].set['range/1000'].owns = 'slots 0-1365'
    frames[0].set['usage/1000'] = { rate: 340, bytes: 40 << 20, memory: 50 << 20 }
    const view = await serveView(cluster.host, frames)
    t.after(view.close)
    await visit(browser, view.url, async page => {
      await go(page, 'shards')
      await eventually(async () => assert.match(await page.locator('table.list tbody').innerText(), /slots 0-1365.*40\sMiB\s+50\sMiB\s+340/s))
      await go(page, 'shards/orders/0')
      await eventually(async () => assert.match(await page.locator('.facts').first().innerText(), /Owns\sslots 0-1365.*Memory\s50\sMiB/s))
    })
  })

  it('draws each kind of problem in the words of the node, and those of an earlier moment', async t => {
    const problems = goldenProblems()
    const view = await serveView(cluster.host, clusterWithProblems(problems))
    t.after(view.close)
    await visit(browser, view.url, async page => {
      await headline(page, `${problems.length} things need you.`)
      await page.getByRole('link', { name: 'show them' }).click()
      await eventually(async () => assert.deepEqual(await page.locator('.items h3').allInnerTexts(), problems.map(p => p.cause)))
      assert.deepEqual(await page.locator('.items h3 + p').allInnerTexts(), problems.map(p => `Next: ${p.next}`))
      await accessible(page)
      await page.getByRole('slider').focus()
      await page.keyboard.press('Home')
      await headline(page, 'Two things needed you.')
    })
  })

  it('shows markup as text, and uses one stream for all tabs', async t => {
    const view = await serveView(cluster.host, hostileCluster())
    t.after(view.close)
    await visit(browser, view.url, async page => {
      const name = encodeURIComponent(MARKUP)
      for (const [path, title] of [['overview', 'Overview'], ['nodes', 'Nodes'], [`nodes/${name}`, MARKUP], ['shards', 'Shards'], [`shards/${name}/0`, `${MARKUP}/0`],
        ['operations/1', 'Operation 1'], ['configuration', 'Configuration'], ['events', 'Events']]) {
        await go(page, path)
        await page.waitForFunction(want => document.title === want, `${title} · Cairn`)
        await page.locator('main', { hasText: MARKUP }).waitFor()
        assert.equal(await page.locator('img').count(), 0)
      }
      const streams = view.streams
      const tab = await page.context().newPage()
      await tab.goto(view.url)
      await headline(tab, 'The one shard is served')
      assert.equal(view.streams, streams)
    })
  })
})
