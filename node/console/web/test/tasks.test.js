// The main tasks of an operator, against real nodes.
import assert from 'node:assert/strict'
import { after, before, describe, it } from 'node:test'
import { MARKUP } from './generated.js'
import { accessible, act, Cluster, eventually, go, headline, launch, shows, visit } from './harness.js'

let browser
before(async () => void (browser = await launch()))
after(() => browser.close())

// The steps share one cluster, and each leaves it in a worse state.
describe('a database on four nodes', () => {
  const cluster = new Cluster()
  const url = `http://${cluster.host}/`
  before(async () => {
    await cluster.startDatabase(['a', 'b', 'c', 'd'], 6, 'constraints=-zone=d')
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

  it('begins with the promise', () => visit(browser, url, async page => {
    const first = page.getByRole('region', { name: 'Promises' }).getByRole('listitem').first()
    await first.getByText('orders: 6 shards, 3 working copies each; survives the loss of any zone').waitFor()
  }))

  it('drains a node, shows the progress, and shows the time before', () => visit(browser, url, async page => {
    await headline(page, 'All 6 shards are served. Nothing needs you.')
    const leaders = name => page.getByRole('img', { name: new RegExp(`^${name}: \\d+ copies, [1-9]`) })
    const name = (await leaders('db.').first().getAttribute('aria-label')).split(':')[0]
    await page.keyboard.press('/')
    await page.keyboard.type(name)
    await page.keyboard.press('Enter')
    await act(page, 'Drain…', 'Drain it', page.getByRole('button', { name: 'Uncordon…' }))
    await page.getByRole('img', { name: new RegExp(`^${name}: \\d+ copies, 0 leaders`) }).waitFor()
    await page.keyboard.press('4')
    await page.getByRole('row', { name: new RegExp(`Drain ${name} .* done`) }).waitFor()
    await page.getByRole('link', { name: `Drain ${name}` }).click()
    await page.locator('ul.log li', { hasText: /operation \d+ \(drain/i }).first().waitFor()

    await go(page, 'overview')
    const story = page.locator('.stories > li', { hasText: new RegExp(`drained ${name} in .*: [1-9]\\d* leaders? moved`) }).first()
    await story.waitFor()
    assert.doesNotMatch(await page.locator('.stories').innerText(), /decided|\br\d\b/)
    await story.getByRole('button', { name: /\d+ steps/ }).click()
    await story.getByText(/planned hand-over/).first().waitFor()
    await accessible(page)
    await go(page, 'events')
    await page.locator('.pick > li', { hasText: `drained ${name} in` }).first().waitFor()
    assert.doesNotMatch(await page.locator('.pick').innerText(), /decided/)
    await page.getByRole('checkbox', { name: 'Every single event' }).check()
    await page.locator('.pick > li', { hasText: 'decided: leader' }).first().waitFor()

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
    await act(page, 'Roll back to v1…', 'Roll back', page.locator('h1', { hasText: 'orders v1 is on' }))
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
    await cluster.cairn('policy', 'set', 'replace_after=5s')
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
    for (const name of pages) {
      await page.keyboard.press('d')
      await go(page, name)
      await page.setViewportSize({ width: 1280, height: 800 })
      await accessible(page)
      await page.setViewportSize({ width: 390, height: 800 })
      await eventually(async () => assert.equal(await page.evaluate('document.documentElement.scrollWidth'), 390, `width of ${name}`))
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
    await shows(page, 'cairn recover --help')
    await cluster.kill('db1')
    await shows(page, /Last heard .* ago/)
    await page.getByRole('img', { name: /^db1: \d+ copies/ }).waitFor()
  }))
})
