// The state of a tab: what the node has sent, and what the address asks for. Components read it, and `changed` draws them again.
import { Timeline } from './timeline'
import type { Message, Viewer } from './view'

export const state = {
  timeline: new Timeline(),
  viewer: undefined as Viewer | undefined,
  /** heard is the node's time of its last message. */
  heard: 0,
  /** lost is why there is no stream. The status is that of HTTP, or 0 without a response. */
  lost: undefined as { status: number; reason: string } | undefined,
  path: [] as string[],
  params: new URLSearchParams(),
  toast: '',
}

let clockOffset = 0
let incoming = state.timeline // replaces the one that is shown when it has caught up
let draw = () => {}

export const changed = () => draw()

/** now is the time by the node's clock. */
export const now = () => Date.now() + clockOffset
export const isPast = () => Number(param('t')) > 0
/** moment is the time that the page shows. */
export const moment = () => (isPast() ? Number(param('t')) : state.lost && state.heard ? state.heard : now())

export const param = (name: string) => state.params.get(name) ?? ''
export const idsParam = (name: string) => param(name).split(',').map(Number).filter(id => id > 0)

/** href returns the address of a page, at the moment that is shown. */
export function href(path: string, params: Record<string, string> = {}) {
  const query = new URLSearchParams(Object.entries({ t: param('t'), ...params }).filter(([, value]) => value)).toString()
  return `#/${path}${query && '?' + query}`
}

/** setParams changes the address of the page. An empty value removes a parameter. */
export function setParams(params: Record<string, string>) {
  for (const [name, value] of Object.entries(params)) {
    if (value) state.params.set(name, value)
    else state.params.delete(name)
  }
  changed()
  history.replaceState(null, '', href(state.path.map(encodeURIComponent).join('/'), Object.fromEntries(state.params)))
}

/** toggleId adds an id to a parameter that lists some, or removes it. */
export function toggleId(name: string, id: number) {
  const ids = idsParam(name)
  setParams({ [name]: (ids.includes(id) ? ids.filter(other => other !== id) : [...ids, id]).join() })
}

export function toast(text: string) {
  state.toast = text
  changed()
  setTimeout(() => {
    if (state.toast === text) state.toast = ''
    changed()
  }, 4000)
}

function readAddress() {
  const [path, query] = location.hash.replace(/^#\/?/, '').split('?')
  const before = state.path.join()
  try {
    state.path = (path || 'overview').split('/').map(decodeURIComponent)
  } catch {
    state.path = [path] // malformed, so no page has this name
  }
  state.params = new URLSearchParams(query)
  if (state.path.join() !== before) scrollTo(0, 0)
  changed()
}

function receive(message: Message) {
  switch (message.name) {
    case 'hello':
      state.viewer = JSON.parse(message.data)
      incoming = new Timeline()
      break
    case 'frame':
      incoming.add(JSON.parse(message.data))
      break
    case 'time':
      Object.assign(state, { timeline: incoming, heard: Number(message.data), lost: undefined })
      clockOffset = state.heard - message.received
      break
    case 'lost':
      state.lost = message
  }
}

function connect() {
  type Policy = { createScriptURL(url: string): string }
  const { trustedTypes } = window as { trustedTypes?: { createPolicy(name: string, rules: Policy): Policy } }
  const file = 'console/worker.js'
  const url = trustedTypes?.createPolicy('worker', { createScriptURL: () => file }).createScriptURL(file) ?? file
  const port = 'SharedWorker' in window ? new SharedWorker(url).port : new Worker(url)
  port.onmessage = (e: MessageEvent<Message[]>) => {
    e.data.forEach(receive)
    if (e.data.at(-1)?.name !== 'frame') changed()
  }
  addEventListener('pagehide', e => e.persisted || port.postMessage('closed'))
}

/** start connects to the node, and calls redraw after every change, and every second for relative times. */
export function start(redraw: () => void) {
  let pending = false
  draw = () => {
    if (pending) return
    pending = true
    queueMicrotask(() => {
      pending = false
      state.timeline.seek(isPast() ? moment() : Infinity)
      if (!document.hidden) redraw()
    })
  }
  addEventListener('hashchange', readAddress)
  addEventListener('resize', changed)
  document.addEventListener('visibilitychange', changed)
  setInterval(changed, 1000)
  readAddress()
  connect()
}
