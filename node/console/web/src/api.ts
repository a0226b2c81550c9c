// Calls of the REST API. Its JSON has the field names of the .proto files, and 64-bit integers as strings.
import { useEffect, useState } from 'preact/hooks'
import { sentence } from './format'

const TIMEOUT = 30_000

export interface Explanation {
  decision: string
  reason: string
  under_way: string
  advice: string[]
  stuck: boolean
  from_node: string
  sieve: { name: string; text: string; excluded: string[]; constraint: string }[]
  candidates: { node_id: string; in_favour: string[]; against: string[] }[]
}

export interface Forecast {
  ranges: { range_id: string; adds: string[]; blocked: string }[]
  blocked: string
  moves: string
  bytes: string
  incomplete: boolean
  explanation: Explanation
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
 * useAnswer asks a question, again whenever `subject` or `refresh` changes, and after a failure. It keeps the last answer about the same subject
 * until the next one arrives, so that the page does not flicker.
 */
export function useAnswer<T>(ask: () => Promise<T>, subject: string, refresh?: unknown): Answer<T> {
  const [answer, setAnswer] = useState<Answer<T> & { subject?: string }>({})
  useEffect(() => {
    let current = true
    const attempt = () => current && ask().then(
      value => current && setAnswer({ value, subject }),
      (error: Error) => {
        if (current) setAnswer({ error: error.message, subject })
        setTimeout(attempt, 3000)
      },
    )
    attempt()
    return () => void (current = false)
  }, [subject, refresh])
  return answer.subject === subject ? answer : {}
}
