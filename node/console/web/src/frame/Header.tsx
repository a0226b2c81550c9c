import { useState } from 'preact/hooks'
import { cluster, noun } from '../cluster'
import { capital } from '../format'
import { named, nodePath, rangePath } from '../parts/text'
import { href, state } from '../state'
import { PAGES, showKeys, toggleTheme } from './keys'

export function Header() {
  return (
    <header>
      <a class="skip" href="#main" onClick={e => (e.preventDefault(), document.querySelector('main')!.focus())}>Skip to the page</a>
      <a class="brand" href="#/overview">
        <svg viewBox="0 0 16 16" aria-hidden="true"><rect x="1" y="11" width="14" height="4" rx="1" /><rect x="3" y="6" width="9" height="4" rx="1" /><rect x="5" y="1" width="6" height="4" rx="1" /></svg>
        <b>Cairn</b> {state.viewer?.name.startsWith('user ') && state.viewer.name.slice(5)}
      </a>
      <nav aria-label="Pages">
        {PAGES.map(page => (
          <a href={href(page)} aria-current={page === state.path[0] ? 'page' : undefined}>{page === 'configuration' ? <>Config<span>uration</span></> : capital(page)}</a>
        ))}
      </nav>
      <Find />
      <button class="icon" aria-label="Dark or light" title="Dark or light (D)" onClick={toggleTheme}>
        <svg viewBox="0 0 16 16" aria-hidden="true"><circle cx="8" cy="8" r="6" /><path d="M8 2a6 6 0 0 1 0 12z" /></svg>
      </button>
      <button class="icon" aria-label="Keys" title="Keys (?)" onClick={showKeys}>?</button>
    </header>
  )
}

function search(text: string): [name: string, detail: string, path: string][] {
  const { nodes, shards, ranges, operations, documents } = cluster()
  const first = <T,>(all: T[], name: (item: T) => string) => all.filter(item => name(item).toLowerCase().includes(text)).slice(0, 5)
  return [
    ...first(nodes, n => `${n.name} n${n.id} ${n.address}`).map(n => [n.name, `node, ${n.state}`, nodePath(n.name)]),
    ...[...first(shards, r => r.name), ...first(ranges, r => `${r.name} ${r.keyspace}`)].map(r => [r.name, `${noun(r.kind)} of ${r.keyspace}`, rangePath(r)]),
    ...first(documents, d => d.name).map(d => [d.name, 'document', `configuration/${d.name}`]),
    ...first(operations, op => `operation ${op.id} ${named(op.title)}`).map(op => [`Operation ${op.id}`, named(op.title), `operations/${op.id}`]),
    ...first([...PAGES, 'what-if'], page => page).map(page => [capital(page), 'page', page]),
  ] as [string, string, string][]
}

function Find() {
  const [text, setText] = useState('')
  const hits = text ? search(text.trim().toLowerCase()) : []
  const onKey = (e: KeyboardEvent) => {
    if (e.key === 'Enter' && hits.length > 0) location.hash = href(hits[0][2])
    if (e.key === 'Enter' || e.key === 'Escape') (e.target as HTMLElement).blur()
  }
  return (
    <div class="find" role="search" onFocusOut={e => e.currentTarget.contains(e.relatedTarget as Node) || setText('')}>
      <input id="find" placeholder="Find" aria-label="Find a node, shard, operation or page" autocomplete="off" spellcheck={false} value={text}
        onInput={e => setText(e.currentTarget.value)} onKeyDown={onKey} />
      <kbd>/</kbd>
      {text && (
        <ul onMouseDown={e => e.preventDefault() /* Safari would take the focus, and close the list */} onClick={() => setText('')}>
          {hits.map(([name, detail, path], i) => <li><a href={href(path)} class={i ? '' : 'first'}><b>{name}</b> {detail}</a></li>)}
          {hits.length === 0 && <li class="none">Nothing has that name</li>}
        </ul>
      )}
    </div>
  )
}
