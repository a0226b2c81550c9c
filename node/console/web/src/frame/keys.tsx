import { step } from '../pages/Events'
import { Dialog, showDialog } from '../parts/Action'
import { changed, href, setParams, state } from '../state'

export const PAGES = ['overview', 'nodes', 'shards', 'operations', 'configuration', 'events']

const HELP = {
  '/': 'Find a node, shard, operation or page',
  '1 to 6': 'Go to a page',
  '[ and ]': 'The event before, the event after',
  L: 'Back to now',
  Arrows: 'In the picture: from copy to copy; Enter opens it',
  D: 'Dark or light',
  Esc: 'Leave a what-if, clear a filter',
}

export function showKeys() {
  showDialog(<Dialog title="Keys"><dl class="keys">{Object.entries(HELP).map(([key, text]) => <><dt><kbd>{key}</kbd></dt><dd>{text}</dd></>)}</dl></Dialog>)
}

export function applyTheme() {
  document.documentElement.dataset.theme = localStorage.getItem('theme') ?? (matchMedia('(prefers-color-scheme: dark)').matches ? 'dark' : 'light')
  changed()
}

export function toggleTheme() {
  localStorage.setItem('theme', document.documentElement.dataset.theme === 'dark' ? 'light' : 'dark')
  applyTheme()
}

const KEYS = new Map<string, () => void>([
  ['/', () => document.getElementById('find')!.focus()],
  ['[', () => step(-1)],
  [']', () => step(1)],
  ['l', () => setParams({ t: '' })],
  ['d', toggleTheme],
  ['?', showKeys],
  ...PAGES.map((page, i) => [`${i + 1}`, () => void (location.hash = href(page))] as const),
])

export function onKey(e: KeyboardEvent) {
  const target = e.target as HTMLElement
  if (e.metaKey || (e.ctrlKey && !e.altKey) || target.id === 'find' || document.querySelector('dialog')) return // some layouts type [ with Ctrl and Alt
  if (e.key === 'Escape') {
    if (state.path[0] === 'what-if') location.hash = href('overview')
    else setParams({ if: '', q: '', pile: '', off: '', without: '' })
  }
  const action = KEYS.get(e.key.toLowerCase())
  if (action && !target.matches('input:not([type=range])')) {
    e.preventDefault()
    action()
  }
}
