// The worker reads the node's stream, and passes it to all tabs. Browsers without shared workers run one for each tab.
import type { Message } from './view'

const SILENCE = 15_000 // after which the connection counts as lost; the node sends something every 5 s
const RETRY = 2_000
const RETRY_REFUSED = 10_000 // the node records each refusal
const BACKLOG_AGE = 600_000 // after which the backlog is dropped, and a new tab starts a new stream

const tabs = new Set<Pick<MessagePort, 'postMessage'>>()
let backlog: Message[] | undefined = [] // all messages of the current stream, for new tabs
let started = Date.now()
let connection = new AbortController()

function broadcast(message: Message) {
  if (Date.now() - started > BACKLOG_AGE) backlog = undefined
  if (backlog?.at(-1)?.name === 'lost') backlog.pop()
  backlog?.push(message)
  for (const tab of tabs) tab.postMessage([message])
}

/** read passes on the events of one stream, and returns why it has ended. */
async function read(alive: () => void): Promise<Message & { name: 'lost' }> {
  const response = await fetch('stream', { headers: { Accept: 'text/event-stream' }, signal: connection.signal })
  if (!response.ok) {
    const text = await response.text()
    return { name: 'lost', status: response.status, reason: text.startsWith('{') ? JSON.parse(text).message : text }
  }
  backlog = []
  started = Date.now()
  const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader()
  let line = ''
  let name = ''
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    alive()
    const lines = chunk.value.split('\n')
    lines[0] = line + lines[0]
    line = lines.pop()!
    for (const complete of lines) {
      if (complete.startsWith('event: ')) name = complete.slice(7)
      if (complete.startsWith('data: ')) broadcast({ name: name as 'frame', data: complete.slice(6), received: Date.now() })
    }
  }
  return { name: 'lost', status: 0, reason: '' }
}

async function follow() {
  for (;;) {
    connection = new AbortController()
    let watchdog = 0
    const alive = () => {
      clearTimeout(watchdog)
      watchdog = setTimeout(() => connection.abort(), SILENCE)
    }
    alive()
    const end = await read(alive).catch(() => ({ name: 'lost', status: 0, reason: '' }) as const)
    clearTimeout(watchdog)
    if (connection.signal.reason === 'new tab') continue
    broadcast(end)
    await new Promise(resume => setTimeout(resume, end.status === 401 || end.status === 403 ? RETRY_REFUSED : RETRY))
  }
}

function attach(tab: MessagePort) {
  tabs.add(tab)
  tab.onmessage = () => tabs.delete(tab) // it closes
  if (backlog) tab.postMessage(backlog)
  else connection.abort('new tab')
}

if ('onconnect' in self) self.onconnect = (e: MessageEvent) => attach(e.ports[0])
else attach(self as unknown as MessagePort)
follow()
