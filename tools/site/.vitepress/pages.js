// The navigation is derived from the files in docs/, so a new page needs no configuration.
import fs from 'node:fs'
import path from 'node:path'
import { fileURLToPath } from 'node:url'

export const docs = fileURLToPath(new URL('../../../docs', import.meta.url))

/** pages lists all Markdown files, relative to docs. */
export const pages = fs.readdirSync(docs, { recursive: true }).filter(file => file.endsWith('.md')).sort()

/** sitePath renames a README, which is the index of its directory on a code host, to the index that a site needs. */
export const sitePath = file => file.replace('README.md', 'index.md')

const read = page => fs.readFileSync(path.join(docs, page), 'utf8')

/** sections maps each directory to its title in the navigation. */
const sections = {
  'tutorials': 'Tutorials',
  'how-to': 'How-to guides',
  'how-to/postgres': 'PostgreSQL guides',
  'how-to/troubleshoot': 'Troubleshooting',
  'reference': 'Reference',
  'explanation': 'Explanation',
  'design': 'Design',
  'contributing': 'Contributing',
}

/** sectionOf returns the directory of a page. The pages beside the home page are for contributors. */
const sectionOf = page => (page.includes('/') ? path.dirname(page) : 'contributing')

/** indexOf returns the README in a directory, or else the nearest one above it. */
const indexOf = dir => pages.find(page => page === path.join(dir, 'README.md')) ?? indexOf(path.dirname(dir))

/** pagesOf returns the pages of a section, in the order in which its index links to them. Other pages come last. */
function pagesOf(dir) {
  const index = indexOf(dir)
  const linked = [...read(index).matchAll(/\]\(([^)]+\.md)\)/g)].map(link => path.join(path.dirname(index), link[1]))
  return [...new Set([index, ...linked, ...pages])].filter(page => page !== 'README.md' && sectionOf(page) === dir)
}

const titleOf = page => (page.endsWith('README.md') ? 'Overview' : read(page).match(/^# (.*)/m)[1].replaceAll('`', ''))

export const sidebar = [...new Set([...Object.keys(sections), ...pages.map(sectionOf)])].map(dir => ({
  text: sections[dir] ?? dir,
  collapsed: dir !== 'tutorials',
  items: pagesOf(dir).map(page => ({ text: titleOf(page), link: '/' + sitePath(page) })),
}))
