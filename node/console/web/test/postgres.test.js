// The console of cairn demo postgres, with real servers and backups.
import assert from 'node:assert/strict'
import { exec } from 'node:child_process'
import { once } from 'node:events'
import fs from 'node:fs'
import path from 'node:path'
import { after, before, describe, it } from 'node:test'
import { promisify } from 'node:util'
import { accessible, bin, Cluster, eventually, go, launch, printed, shows, visit } from './harness.js'

const installed = ['/usr/lib/postgresql', '/usr/bin/pgbackrest'].every(file => fs.existsSync(file))

describe('PostgreSQL', { skip: !installed && 'needs PostgreSQL and pgBackRest' }, () => {
  const cluster = new Cluster()
  let browser, demo, url, password, psql
  const shell = async (command, options) => {
    const env = { ...process.env, PATH: `${bin('')}:${process.env.PATH}`, CAIRN_HOST: cluster.host, PGPASSWORD: password }
    return (await promisify(exec)(command, { cwd: cluster.dir, env, ...options })).stdout
  }
  const standby = name => {
    const pidFile = path.join(cluster.host, `../${name}-postgres/0/data/postmaster.pid`)
    const [postmaster, , , port, sockets] = fs.readFileSync(pidFile, 'utf8').split('\n')
    const run = sql => shell(`psql -h ${sockets} -p ${port} -Atc "${sql}" postgres`, { uid: fs.statSync(pidFile).uid, cwd: '/' })
    return { postmaster, run }
  }
  before(async () => {
    demo = cluster.start('demo', 'cairn', 'demo', 'postgres')
    const usage = await printed(demo, /apply -f/)
    psql = usage.match(/psql .*/)[0]
    password = psql.match(/shop:(\w+)@/)[1]
    cluster.host = usage.match(/CAIRN_HOST=(.*)/)[1]
    url = (await printed(cluster.start('console', 'cairn', 'console', '--host', cluster.host), /Ctrl-C/)).match(/http:.*/)[0]
    browser = await launch()
  })
  after(async () => {
    if (demo.kill('SIGINT')) await once(demo, 'exit') // it stops its servers
    await Promise.all([browser?.close(), cluster.stop()])
  })

  it('shows commands that reach the primary, and no password', () => visit(browser, url, async page => {
    await shows(page, 'sslmode=verify-full')
    const commands = (await page.locator('.connect code').allInnerTexts()).join(' && psql ').replace(/USER|DATABASE/g, 'shop')
    assert.equal(await shell(`${commands} -Atc 'select ssl, pg_is_in_recovery() from pg_stat_ssl where pid = pg_backend_pid()'`), 't|f\n')
    await page.locator('.log li').first().waitFor()
    await page.locator('.loads figcaption', { hasText: /[1-9]\d* requests?\/s/ }).first().waitFor()
    assert.ok(!(await page.content()).includes(password))
    await accessible(page)
    await page.setViewportSize({ width: 360, height: 700 })
    await eventually(async () => assert.ok(await page.evaluate('document.documentElement.scrollWidth <= innerWidth')))
  }))

  it('shows the backups, but not as those of the past', () => visit(browser, url, async page => {
    await shows(page, 'Next backup not scheduled')
    const [, from, until] = (await cluster.cairn('shard', 'show', 'pg')).match(/from (\S+Z) to (\S+Z)/)
    await shows(page, `It can be restored to any time from ${from} to ${until.slice(0, 4)}`)
    await cluster.cairn('policy', 'set', 'pg', 'full_backups=0 2 29 2 *')
    await go(page, 'shards/pg/0')
    for (const text of [/Next backup \d+-02-29T02/, `Last backup ${from}`, 'Timeline', /^primary$/, /^standby$/]) await shows(page, text)
    await accessible(page)
    await go(page, `overview?t=${Date.now()}`)
    await page.locator('.backups', { hasText: 'known only for the present' }).waitFor()
  }))

  it('shows the last drill', () => visit(browser, url, async page => {
    await shows(page, 'No restore has been tested')
    await shell('cairn drill --only restore --yes')
    for (const text of [/A restore passed at \S+Z. It took/, 'No switchover has been tested']) await shows(page, text)
  }))

  it('draws the lag of a standby, until it is unknown', () => visit(browser, url, async page => {
    const name = await page.locator('.standbys figure', { hasText: /lag \d/ }).last().locator('a').innerText()
    const figure = page.locator('.standbys figure', { hasText: name })
    const other = await page.locator('.standbys figure', { hasNotText: name }).locator('a').innerText()
    const otherFigure = page.locator('.standbys figure', { hasText: other })
    const { postmaster, run } = standby(name)

    // The charts share one scale. The other standby gets the higher peak, as a switch of the WAL can cause at any time.
    await standby(other).run('select pg_wal_replay_pause()')
    await shell(`${psql} -c 'create table large as select generate_series(1, 150000)'`)
    await otherFigure.getByText(/MiB/).waitFor()
    await figure.getByText(/^\d+ B$/).waitFor()
    await run('select pg_wal_replay_pause()')
    await shell(`${psql} -c 'create table small as select generate_series(1, 50000)'`)
    await figure.getByText(/MiB/).waitFor()
    await standby(other).run('select pg_wal_replay_resume()')

    const receiver = parseInt(await shell(`pgrep -P ${postmaster} -f walreceiver`))
    const replayer = parseInt(await shell(`pgrep -P ${postmaster} -f startup`))
    process.kill(replayer, 'SIGSTOP')
    try {
      process.kill(receiver, 'SIGTERM') // only the replayer would start another
      await figure.getByText('unknown').waitFor()
      await eventually(async () => {
        const [line, otherLine] = await Promise.all([figure, otherFigure].map(f => f.locator('.chart path').getAttribute('d')))
        assert.match(line, /[V ](?!62\.0)[\d.]+H(?!600)[\d.]+$/, 'the line must end above the bottom, and before the present')
        assert.match(line + otherLine, /[V ]2\.0H/, 'the highest peak must reach the top')
      })
    } finally {
      process.kill(replayer, 'SIGCONT')
    }
  }))

  it('says that archiving fails', () => visit(browser, url, async page => {
    fs.chmodSync(path.join(cluster.host, '../backups'), 0)
    try {
      await shell(`${psql} -c 'create table segment as select generate_series(1, 400000)'`)
      await page.locator('.backups', { hasText: 'archiving fails' }).waitFor()
    } finally {
      fs.chmodSync(path.join(cluster.host, '../backups'), 0o1777)
    }
  }))
})
