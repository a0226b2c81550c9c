// The site is built from docs/, whose pages are written for a code host. See docs/contributing/documentation.md.
import fs from 'node:fs'
import path from 'node:path'
import { slug } from 'github-slugger'
import { defineConfig } from 'vitepress'
import { docs, sidebar, sitePath } from './pages.js'

const repository = 'https://github.com/cairndb/cairn'
const icon = 'data:image/svg+xml;base64,' + fs.readFileSync(`${docs}/../node/console/web/static/icon.svg`, 'base64')

/** siteLink translates a link on a page. A link to a file that is not a page of the site goes to the code host. */
function siteLink(page, href) {
  if (/^([a-z]+:|#)/.test(href)) return href
  const target = path.posix.join('docs', path.posix.dirname(page), href)
  return /^docs\/.*\.md(#|$)/.test(target) ? sitePath(href) : `${repository}/blob/main/${target}`
}

/** likeCodeHost is a markdown-it plugin that treats links, diagrams and inline code as a code host does. */
function likeCodeHost(md) {
  md.core.ruler.push('like-code-host', ({ tokens, env }) => {
    for (const token of tokens.flatMap(block => block.children ?? [block])) {
      if (token.type === 'link_open') token.attrSet('href', siteLink(env.relativePath, token.attrGet('href')))
      if (token.type === 'code_inline') token.attrSet('v-pre', '') // Otherwise Vue evaluates {{ … }}.
      if (token.type === 'fence' && token.info === 'mermaid') {
        token.type = 'html_block'
        token.content = `<Diagram source="${encodeURIComponent(token.content)}" />`
      }
    }
  })
}

export default defineConfig({
  title: 'Cairn',
  description: "Cairn manages the nodes and shards of a distributed database, from inside the database's own nodes.",
  head: [['link', { rel: 'icon', href: icon }]],
  srcDir: docs,
  outDir: '../../out/site',
  cacheDir: 'node_modules/.cache',
  metaChunk: true, // Pages share one copy of the navigation's data.
  rewrites: sitePath,
  markdown: { anchor: { slugify: slug }, attrs: { disable: true }, config: likeCodeHost },
  vite: {
    // The pages are outside this directory, so their imports of Vue would not find node_modules.
    resolve: { alias: { vue: path.resolve(docs, '../tools/site/node_modules/vue') } },
    build: { chunkSizeWarningLimit: 1500 }, // The search index is large, but loads only when the reader searches.
  },
  themeConfig: {
    logo: icon,
    nav: [{ text: 'Changelog', link: `${repository}/blob/main/CHANGELOG.md` }, { text: 'Source', link: repository }],
    sidebar,
    outline: [2, 3],
    search: { provider: 'local' },
    editLink: { pattern: `${repository}/edit/main/docs/:path` },
  },
})
