// These tests open the built site in Chromium. They write screenshots to out/site-screenshots.
import assert from 'node:assert/strict'
import { once } from 'node:events'
import fs from 'node:fs'
import path from 'node:path'
import { after, before, test } from 'node:test'
import { chromium } from 'playwright-core'
import { serve } from 'vitepress'
import { docs, pages, sitePath } from './.vitepress/pages.js'

const DESKTOP = { width: 1280, height: 800 }
const PHONE = { width: 375, height: 700 }
const CODE_HOST = /^https:\/\/github\.com\/cairndb\/cairn\/(?:blob|edit)\/main\/([^#]*)/

let server, origin, browser

before(async () => {
  server = (await serve({ port: 0 })).server
  if (!server.listening) await once(server, 'listening')
  origin = `http://127.0.0.1:${server.address().port}`
  browser = await chromium.launch({
    executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium',
    args: ['--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*'],
  })
})

after(async () => {
  await browser?.close()
  server?.close()
})

/** inTab runs steps in a new tab. It fails if a page logs an error, throws, or requests another origin. */
async function inTab(options, steps) {
  const extraHTTPHeaders = { 'Accept-Encoding': 'identity' } // The server would compress each file again.
  const tab = await browser.newPage({ reducedMotion: 'reduce', extraHTTPHeaders, ...options })
  const problems = []
  const report = problem => problems.push(`${tab.url()}: ${problem}`)
  tab.on('pageerror', report)
  tab.on('console', message => message.type() === 'error' && report(message.text()))
  tab.on('request', request => request.url().startsWith(origin) || report(`requests ${request.url()}`))
  await steps(tab, report).catch(error => report(error.stack))
  await tab.close()
  assert.deepEqual(problems, [])
}

/** open loads the page of a Markdown file, and waits until it is interactive and has drawn all its diagrams. */
async function open(tab, page) {
  await tab.goto(`${origin}/${sitePath(page).replace(/index\.md$/, '').replace(/\.md$/, '.html')}`)
  const diagrams = fs.readFileSync(path.join(docs, page), 'utf8').match(/^ *```mermaid$/gm)?.length ?? 0
  await tab.waitForFunction(
    want => document.querySelector('#app').__vue_app__ && document.querySelectorAll('.diagram > svg').length === want,
    diagrams,
  )
}

const screenshot = (tab, name) =>
  tab.screenshot({ path: path.join(docs, `../out/site-screenshots/${name}.png`), animations: 'disabled' })

test('every page fits a phone, and has no broken link, anchor, image or diagram', () =>
  inTab({ viewport: PHONE }, async (tab, report) => {
    const targets = new Set()
    const links = new Map() // from a link's URL to a page that has the link
    for (const page of pages) {
      await open(tab, page)
      const found = await tab.evaluate(() => ({
        ids: [...document.querySelectorAll('[id]')].map(element => element.id),
        links: [...document.links].map(link => decodeURI(link.href)),
        brokenImages: [...document.images].filter(image => image.naturalWidth === 0).map(image => image.src),
        inNavigation: document.querySelector('.VPSidebar .is-active') !== null,
        width: document.documentElement.scrollWidth,
      }))
      targets.add(tab.url())
      for (const id of found.ids) targets.add(`${tab.url()}#${id}`)
      for (const link of found.links) links.set(link, page)
      for (const image of found.brokenImages) report(`broken image ${image}`)
      if (!found.inNavigation && page !== 'README.md') report('the navigation does not list this page')
      if (found.width > PHONE.width) report(`got a width of ${found.width}, want ${PHONE.width}`)
    }
    const brokenLinks = [...links].filter(([link]) => {
      if (link.startsWith(origin)) return !targets.has(link.replace('/index.html', '/'))
      const file = link.match(CODE_HOST)?.[1]
      return file && !fs.existsSync(path.join(docs, '..', file))
    })
    assert.deepEqual(brokenLinks, [])
  }))

test('the first search result for a symptom is its page', () =>
  inTab({ viewport: DESKTOP }, async tab => {
    await open(tab, 'README.md')
    await screenshot(tab, 'home')
    await open(tab, 'tutorials/postgres.md')
    await screenshot(tab, 'tutorial')
    await tab.getByRole('button', { name: 'Search' }).click()
    await tab.getByRole('searchbox').fill('shard has no leader')
    const firstResult = tab.getByRole('option').first()
    await firstResult.waitFor()
    await screenshot(tab, 'search')
    await firstResult.click()
    await tab.getByRole('heading', { level: 2, name: 'A shard has no leader' }).waitFor()
    assert.match(tab.url(), /how-to\/troubleshoot\//)
    await screenshot(tab, 'symptom')
  }))

test('the menu leads to a tutorial on a phone', () =>
  inTab({ viewport: PHONE }, async tab => {
    await open(tab, 'README.md')
    await tab.getByRole('button', { name: 'Menu' }).click()
    await tab.locator('.VPSidebar').getByRole('link', { name: 'Use Cairn like etcd' }).click()
    await tab.getByRole('heading', { level: 1, name: 'Use Cairn like etcd' }).waitFor()
    await screenshot(tab, 'phone')
  }))

test('a diagram is drawn again for the dark theme', () =>
  inTab({ viewport: DESKTOP }, async tab => {
    await open(tab, 'design/storage.md')
    await screenshot(tab, 'diagram')
    const lightID = await tab.locator('.diagram > svg').first().getAttribute('id')
    await tab.getByRole('switch').first().click()
    await tab.locator(`#${lightID}`).waitFor({ state: 'detached' })
    await screenshot(tab, 'diagram-dark')
  }))
