// Calls of the REST API. Its JSON has the field names of the .proto files, and 64-bit integers as strings.
import { useEffect, useRef, useState } from 'preact/hooks'
import { sentence } from './format'

const TIMEOUT = 30_000
const FIRST_PAUSE = 2_000

export interface Explanation {
  decision: string
  reason: string
  under_way: string
  advice: string[]
  stuck: boolean
  from_node: string
  sieve: { name: string; text: string; excluded: string[]; constraint: string }[]
}

export interface Forecast {
  ranges: { range_id: string; adds: string[]; blocked: string }[]
  blocked: string
  moves: string
  bytes: string
  incomplete: boolean
  explanation: Explanation
}

export interface Safety {
  safe: boolean
  findings: { what: string; next: string }[]
}

/** call throws an Error with the node's message and next step. Without a body it is a GET. */
export async function call<T>(path: string, body?: object, method = body ? 'POST' : 'GET'): Promise<T> {
  const request = { method, body: JSON.stringify(body), headers: { 'Content-Type': 'application/json' }, signal: AbortSignal.timeout(TIMEOUT) }
  const response = await fetch(`api/v1/${path}`, request).catch(() => {
    throw new Error('The node did not answer.')
  })
  if (response.ok) return response.json()
  const { message, next } = await response.json().catch(() => ({ message: `the node answered with status ${response.status}` }))
  throw new Error([message, next].filter(Boolean).map(sentence).join(' '))
}

export interface Answer<T> {
  value?: T
  error?: string
}

/**
 * useAnswer asks a question about a subject, and again whenever `refresh` changes. The cluster may learn of a change later than this page, so it also
 * repeats such a question, or one that has failed, at doubling intervals. Only one call is under way at a time, and the last answer stays until the next.
 */
export function useAnswer<T>(ask: () => Promise<T>, subject: string, refresh?: unknown): Answer<T> {
  const [answer, setAnswer] = useState<Answer<T> & { subject?: string }>({})
  const calls = useRef(Promise.resolve())
  useEffect(() => {
    let current = true
    const attempt = async (pause: number) => {
      if (!current) return
      const next: Answer<T> = await ask().then(value => ({ value }), (error: Error) => ({ error: error.message }))
      setAnswer({ ...next, subject })
      if (next.error || refresh !== undefined) setTimeout(() => enqueue(2 * pause), pause)
    }
    const enqueue = (pause: number) => (calls.current = calls.current.then(() => attempt(pause)))
    enqueue(FIRST_PAUSE)
    return () => void (current = false)
  }, [subject, refresh])
  return answer.subject === subject ? answer : {}
}
