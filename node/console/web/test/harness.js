// Real nodes and a real browser. Every wait is for a condition, with a time-out that only a broken test reaches.
import axe from 'axe-core'
import assert from 'node:assert/strict'
import { execFile, spawn } from 'node:child_process'
import { once } from 'node:events'
import fs from 'node:fs'
import os from 'node:os'
import path from 'node:path'
import { setTimeout } from 'node:timers/promises'
import { fileURLToPath } from 'node:url'
import { promisify } from 'node:util'
import { chromium } from 'playwright-core'

const TIMEOUT = Number(process.env.CONSOLE_TIMEOUT_MS ?? 300_000) // shorten it to debug a failure
export const bin = name => fileURLToPath(new URL(`../../../../bin/${name}`, import.meta.url))
const env = { ...process.env, CAIRN_TOKEN: '', CAIRN_CERTS: '', CAIRN_HOST: '' }

/** eventually repeats an attempt until it no longer throws. */
export async function eventually(attempt) {
  for (const deadline = Date.now() + TIMEOUT; ; await setTimeout(200)) {
    try {
      return await attempt()
    } catch (error) {
      if (Date.now() > deadline) throw error
    }
  }
}

/** printed returns the output of a process as soon as it matches a pattern. */
export const printed = (child, pattern) => new Promise((resolve, reject) => {
  let text = ''
  child.stdout.on('data', data => pattern.test((text += data)) && resolve(text))
  child.on('exit', () => reject(new Error(`${child.spawnargs.join(' ')} has ended: ${text}`)))
})

/** Cluster runs processes on loopback addresses of its own, so that it competes for no port. */
export class Cluster {
  dir = fs.mkdtempSync(path.join(os.tmpdir(), 'cairn-console-'))
  network = `127.${100 + ((process.pid >> 8) % 128)}.${process.pid % 256}` // each file of tests is a process, with one cluster
  processes = new Map()
  host = this.address(1)

  address(node, port = 7611) {
    return `${this.network}.${node}:${port}`
  }

  start(name, program, ...args) {
    const child = spawn(bin(program), args, { env, stdio: ['ignore', 'pipe', fs.openSync(path.join(this.dir, `${name}.log`), 'a')] })
    this.processes.set(name, child)
    const kill = () => child.kill('SIGKILL')
    process.on('exit', kill)
    child.on('exit', () => process.off('exit', kill))
    return child
  }

  async kill(name) {
    const child = this.processes.get(name)
    if (child.kill('SIGKILL')) await once(child, 'exit')
  }

  /** cairn repeats a command until it succeeds, because a young or busy cluster refuses some. It returns the output. */
  cairn(...args) {
    const run = () => promisify(execFile)(bin('cairn'), [...args, '--host', this.host], { env })
    const done = error => (/already|exists/.test(error.stderr) ? error : Promise.reject(error)) // by an attempt that has timed out
    return eventually(async () => (await run().catch(done)).stdout)
  }

  async stop() {
    await Promise.all([...this.processes.keys()].map(name => this.kill(name)))
    fs.rmSync(this.dir, { recursive: true })
  }

  /** startDatabase starts the sample database on the nodes db1, db2, …, one in each zone, with the group orders. */
  async startDatabase(zones, shards, ...flags) {
    const join = zones.map((_, i) => this.address(i + 1)).join()
    zones.forEach((zone, i) => this.start(
      `db${i + 1}`, 'shardkv', 'serve', '--name', `db${i + 1}`, '--dir', path.join(this.dir, `db${i + 1}`), '--group', 'orders', '--locality', `zone=${zone}`,
      '--cairn', this.address(i + 1), '--listen', this.address(i + 1, 7612), '--join', join, '--unsafe-testing',
    ).stdout.resume())
    await eventually(async () => assert.equal((await this.cairn('node', 'ls')).match(/ active /g)?.length, zones.length))
    await this.cairn('shard-group', 'create', 'orders', '--shards', `${shards}`, ...flags)
  }

  /** replicated waits until every range has three voters, and no shard has a copy on the given node, if any. */
  replicated(without) {
    return eventually(async () => {
      const { nodes, ranges } = await (await fetch(`http://${this.host}/api/v1/status?ranges=true`)).json()
      const id = nodes.find(n => n.node.name === without)?.node.node_id
      for (const { descriptor, replicas } of ranges) {
        assert.ok(replicas.filter(r => r.role === 'REPLICA_ROLE_VOTER').length >= 3)
        assert.ok(!descriptor.shard || replicas.every(r => r.node !== id))
      }
    })
  }

  /** store stores the next version of the document orders. */
  store(text, comment) {
    fs.writeFileSync(path.join(this.dir, 'orders.yaml'), text)
    return this.cairn('config', 'set', 'orders', '--file', path.join(this.dir, 'orders.yaml'), '-m', comment)
  }
}

export const launch = (...args) => chromium.launch({
  executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium',
  args: ['--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*', '--ignore-certificate-errors', ...args], // of the secure test cluster
  timeout: TIMEOUT,
})

/** visit runs a test in a new browser profile. It fails if a page throws, violates its content security policy, or requests another origin. */
export async function visit(browser, url, test, options = {}) {
  const context = await browser.newContext({ viewport: { width: 1280, height: 800 }, ...options })
  const faults = []
  context.setDefaultTimeout(TIMEOUT)
  context.on('weberror', e => faults.push(e.error().stack))
  context.on('console', m => /Content Security Policy|Trusted/.test(m.text()) && faults.push(m.text()))
  context.on('request', r => new URL(r.url()).origin !== new URL(url).origin && faults.push(`request for ${r.url()}`))
  const page = await context.newPage()
  try {
    await eventually(() => page.goto(url))
    await test(page)
    assert.deepEqual(faults, [])
  } catch (error) {
    error.message += `\n${faults.join('\n')}\nThe page shows:\n${await page.locator('body').innerText()}`
    throw error
  } finally {
    await context.close()
  }
}

export const headline = (page, text) => page.locator('h1', { hasText: text }).waitFor()
export const shows = (page, text) => page.getByText(text).first().waitFor()
export const go = (page, path) => page.evaluate(hash => void (location.hash = hash), `#/${path}`)

/** act makes a change as an operator would, until `done` appears. A busy cluster may refuse the change, or take it back. */
export function act(page, label, confirm, done) {
  const soon = { timeout: 20_000 }
  return eventually(async () => {
    if (await page.locator('dialog').count()) await page.keyboard.press('Escape')
    if (await done.count()) return
    await page.getByRole('button', { name: label, exact: true }).click(soon)
    await page.getByRole('dialog').getByRole('button', { name: confirm, exact: true }).click(soon)
    await page.locator('dialog').waitFor({ state: 'detached', ...soon })
    await done.waitFor(soon)
  })
}

/** accessible checks the page with axe: the rules of WCAG 2.1 AA, and its best practices. */
export async function accessible(page) {
  if (!(await page.evaluate('"axe" in window'))) await page.evaluate(axe.source)
  await eventually(async () => { // axe takes a while, and may see the page between two of its states
    const { violations } = await page.evaluate('axe.run({ resultTypes: ["violations"], preload: false })')
    assert.deepEqual(violations.flatMap(v => v.nodes.map(n => `${page.url()}: ${v.id}: ${n.html}: ${n.failureSummary}`)), [])
  })
}
