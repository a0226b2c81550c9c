// The demo and the console with the agent of docs/tutorials/agent.md, which is built in a module outside the tree.
import assert from 'node:assert/strict'
import { exec } from 'node:child_process'
import { once } from 'node:events'
import fs from 'node:fs'
import { after, before, describe, it } from 'node:test'
import { promisify } from 'node:util'
import { bin, Cluster, eventually, go, launch, printed, shows, visit } from './harness.js'

const shell = async command => (await promisify(exec)(command, { cwd: bin('..') })).stdout

describe('an agent that Cairn does not know', { skip: !fs.existsSync('/usr/bin/redis-server') && 'needs Redis' }, () => {
  const cluster = new Cluster()
  let browser, demo, url, client
  before(async () => {
    await shell('examples/redis/build.sh bin')
    demo = cluster.start('demo', 'cairn', 'demo', 'redis')
    const usage = await printed(demo, /apply -f/)
    client = usage.match(/redis-cli .*/)[0]
    cluster.host = usage.match(/CAIRN_HOST=(.*)/)[1]
    url = (await printed(cluster.start('console', 'cairn', 'console', '--host', cluster.host), /Ctrl-C/)).match(/http:.*/)[0]
    browser = await launch()
  })
  after(async () => {
    if (demo.kill('SIGINT')) await once(demo, 'exit') // it stops its servers
    await Promise.all([browser?.close(), cluster.stop()])
  })

  it('gets a demo, whose client reaches the primary', async () => {
    assert.equal(await shell(`printf 'set greeting hello\\nwait 2 0\\n' | ${client}`), 'OK\n2\n')
  })

  it('gets the view of a database, whose URL follows a switchover', () => visit(browser, url, async page => {
    await shows(page, /Redis .* has its primary on/)
    const replica = page.locator('.standbys figure', { hasText: /replica, lag \d/ }).last()
    const name = await replica.locator('a').innerText()
    await cluster.cairn('shard', 'transfer', 'redis/0', '--to', name)
    await shows(page, `has its primary on ${name}`)
    await eventually(async () => {
      const connection = await page.locator('.connect code').innerText()
      assert.equal(await shell(`redis-cli -u ${connection} append greeting !`), '6\n')
    })
    await go(page, 'shards/redis/0')
    for (const text of [/^primary$/, /^replica$/]) await shows(page, text)
  }))
})
