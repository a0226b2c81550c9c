// The main tasks of an operator, in Chromium against real nodes. Run them with make test-console.
import assert from 'node:assert/strict'
import path from 'node:path'
import readline from 'node:readline'
import { after, before, describe, it } from 'node:test'
import { hostileCluster, largeCluster, MARKUP, serveView } from './generated.js'
import { accessible, act, Cluster, eventually, go, headline, launch, shows, visit } from './harness.js'

let browser
before(async () => void (browser = await launch()))
after(() => browser.close())

// The steps share one cluster, and each leaves it in a worse state.
describe('a database on four nodes', () => {
  const cluster = new Cluster()
  const url = `http://${cluster.host}/`
  before(async () => {
    await cluster.startDatabase(['a', 'b', 'c', 'd'], 6, '--constraint=-zone=d')
    await cluster.replicated('db4')
  })
  after(() => cluster.stop())

  it('sends security headers', async () => {
    for (const file of ['', 'console/console.js', 'console/worker.js', 'console/stream']) {
      const { headers, status } = await fetch(url + file)
      assert.equal(status, 200)
      assert.match(headers.get('content-security-policy'), /^default-src 'none';.*frame-ancestors 'none'/)
      assert.doesNotMatch(headers.get('content-security-policy'), /unsafe|\*|https?:|data:/)
      assert.equal(headers.get('x-content-type-options'), 'nosniff')
      assert.equal(headers.get('referrer-policy'), 'no-referrer')
    }
  })

  it('drains a node, shows the progress, and shows the time before', () => visit(browser, url, async page => {
    await headline(page, 'All 6 shards are served')
    const leaders = name => page.getByRole('img', { name: new RegExp(`^${name}: \\d+ copies, [1-9]`) })
    const name = (await leaders('db.').first().getAttribute('aria-label')).split(':')[0]
    await page.keyboard.press('/')
    await page.keyboard.type(name)
    await page.keyboard.press('Enter')
    await act(page, 'Drain…', 'Drain it', page.getByRole('button', { name: 'Uncordon…' }))
    await page.getByRole('img', { name: new RegExp(`^${name}: \\d+ copies, 0 leaders`) }).waitFor()
    await page.keyboard.press('4')
    await page.getByRole('row', { name: new RegExp(`Drain ${name} .* done`) }).waitFor()

    await go(page, `nodes/${name}`)
    await headline(page, 'is drained')
    await page.getByRole('slider').focus()
    await page.keyboard.press('Home')
    await shows(page, 'The whole console shows that moment')
    assert.doesNotMatch(await page.locator('h1').innerText(), /drain/)
    await page.keyboard.press('l')
    await act(page, 'Uncordon…', 'Uncordon it', page.getByRole('button', { name: 'Drain…' }))
  }))

  it('rolls a setting back', () => visit(browser, `${url}#/configuration`, async page => {
    const rollOut = () => cluster.cairn('config', 'rollout', 'orders', '--stages', '1', '--settle', '100ms', '--bake', '3s', '--max-slowdown', '0', '--wait')
    for (const delay of ['1ms', '2ms']) {
      await cluster.store(`# ${MARKUP}\noverlays:\n  node=db4:\n    commit_delay: ${delay}\n`, MARKUP) // only one node takes part, to save time
      await rollOut()
    }
    await headline(page, 'orders v2 is on')
    await page.locator('ins', { hasText: 'commit_delay: 2ms' }).waitFor()
    await page.getByRole('cell', { name: MARKUP }).first().waitFor()
    await act(page, 'Roll back to v1…', 'Roll back', page.locator('h1', { hasText: 'orders v1' }))
    await headline(page, 'orders v1 is on')
    assert.match(await cluster.cairn('config', 'get', 'orders', '--version', 'v1', '--node', 'db4'), /1ms/)
    assert.match(await cluster.cairn('config', 'history', 'orders'), /v1 \(stable\)/)
  }))

  it('shows what would happen if nodes stopped', () => visit(browser, url, async page => {
    await page.getByRole('link', { name: 'What if…' }).click()
    await page.getByRole('button', { name: 'db3' }).click()
    await headline(page, 'If db3 stopped, every shard would still be served')
    await shows(page, 'could not be repaired') // db4 is in the forbidden zone
    await page.getByRole('button', { name: 'db2' }).click()
    await headline(page, /6 shards.* would stop too/)
  }))

  it('explains why a shard does not move, and offers a way out', () => visit(browser, url, async page => {
    await cluster.cairn('policy', 'set', 'failed_after=5s')
    await cluster.kill('db3')
    await page.getByRole('listitem').filter({ hasText: /shards cannot move/ }).getByRole('link', { name: /Show why/ }).click()
    await headline(page, 'its copy on db3 cannot be replaced')
    await page.locator('.sieve .last', { hasText: 'zone=d' }).waitFor()
    await accessible(page)
    await page.getByRole('button', { name: 'What if not?' }).click()
    await page.locator('.verdict', { hasText: /would then.*db4/ }).waitFor()
    await page.keyboard.press('Escape')
    await act(page, 'Drop the constraint…', 'Drop it', page.locator('.facts', { hasText: 'Constraints none' }))
    await page.getByRole('row', { name: /db4 .* (follows|leads)/ }).waitFor()
  }))

  it('has accessible pages that fit a phone, in light and dark', () => visit(browser, url, async page => {
    await headline(page, 'shards')
    const pages = ['overview', 'nodes', 'nodes/db3', 'shards', 'operations/1', 'configuration', 'events', 'what-if?if=1']
    for (const [i, name] of pages.entries()) {
      await page.keyboard.press('d')
      await go(page, name)
      await page.setViewportSize({ width: 1280, height: 800 })
      await accessible(page)
      await page.setViewportSize({ width: 390, height: 800 })
      await eventually(async () => assert.equal(await page.evaluate('document.documentElement.scrollWidth'), 390, `width of page ${i}, ${name}`))
    }
  }))

  it('says what it knows without a quorum, and without a connection', () => visit(browser, `${url}#/nodes/db1`, async page => {
    await headline(page, 'db1')
    await Promise.all([cluster.kill('db2'), cluster.kill('db4')])
    await shows(page, 'db1 hears 1 of 4 nodes')
    await page.locator('[aria-disabled][title="Changes need a majority of the nodes."]').first().waitFor()
    await page.reload()
    await page.keyboard.press('1')
    await headline(page, 'No shard is served, as far as db1 can tell')
    await cluster.kill('db1')
    await shows(page, /Last heard .* ago/)
    await page.getByRole('img', { name: /^db1: \d+ copies/ }).waitFor()
  }))
})

describe('a secure node', () => {
  const cluster = new Cluster()
  const address = cluster.host
  before(async () => {
    cluster.host = path.join(cluster.dir, 'store') // commands use its admin socket
    cluster.start('node', 'cairn', 'start', '--secure', '--name', 'db1', '--store', cluster.host, '--listen', address).stdout.resume()
    await cluster.cairn('init')
  })
  after(() => cluster.stop())

  /** open runs cairn console, and returns the address that it prints. */
  const open = (name, ...flags) => eventually(async () => {
    for await (const line of readline.createInterface(cluster.start(name, 'cairn', 'console', ...flags).stdout)) if (line.includes('http://')) return line.trim()
    throw new Error('cairn console has printed no address')
  })

  it('tells a stranger how to get in', () => visit(browser, `https://${address}/`, async page => {
    await headline(page, 'This cluster is secure')
    await shows(page, 'cairn console --host')
  }))

  it('lets a viewer look but not change, until the role is revoked', async () => {
    const certs = path.join(cluster.dir, 'alice')
    await cluster.cairn('user', 'add', 'alice', '--role', 'viewer', '--out', certs)
    const url = await open('viewer', '--host', address, '--certs', certs)
    await visit(browser, `${url}#/nodes/db1`, async page => {
      await shows(page, 'You may look, not change')
      await page.locator('[aria-disabled][title="This needs the role operator."]').first().waitFor()
      const drain = { method: 'POST', body: '{"operation": {"kind": "OPERATION_KIND_DRAIN", "nodes": [1]}}', headers: { 'Content-Type': 'application/json' } }
      assert.equal((await fetch(`${url}api/v1/operations`, drain)).status, 403)
      await cluster.cairn('user', 'revoke', 'alice', '--role', 'viewer')
      await shows(page, 'does not have the role viewer')
    })
  })

  it('serves the local admin only at the secret address', async () => {
    const url = await open('admin', '--host', cluster.host)
    assert.equal((await (await fetch(`${url}console/stream`)).json()).mayAdmin, true)
    assert.equal((await fetch(new URL('/console/stream', url))).status, 403)
    assert.equal((await fetch(`${url}api/v1/operations`, { method: 'POST', headers: { 'Sec-Fetch-Site': 'cross-site' } })).status, 403)
  })
})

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
      await shows(page, 'Rack b7 is silent')
      assert.equal(await page.locator('canvas').count(), 30)
      await page.keyboard.press('2')
      await shows(page, '0.1.0 on db7')
      await page.keyboard.press('6')
      await shows(page, '99,800 events came too fast')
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
