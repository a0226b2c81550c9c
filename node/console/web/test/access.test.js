// Who may see and change what.
import assert from 'node:assert/strict'
import path from 'node:path'
import readline from 'node:readline'
import { after, before, describe, it } from 'node:test'
import { Cluster, eventually, headline, launch, shows, visit } from './harness.js'

let browser
before(async () => void (browser = await launch()))
after(() => browser.close())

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
      await eventually(async () => assert.equal((await fetch(`${url}api/v1/operations`, drain)).status, 403))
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
