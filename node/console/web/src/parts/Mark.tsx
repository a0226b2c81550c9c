import type { Pile } from '../cluster'

export type MarkKind = Pile | 'gone'

const INNER: Partial<Record<MarkKind, [style: string, path: string]>> = {
  in: ['fill', 'M1 6h10v5H1z'],
  cut: ['', 'M2 10 10 2'],
  stuck: ['hole', 'M3 6h6'],
  dead: ['hole', 'm3.5 3.5 5 5m0-5-5 5'],
  gone: ['fill', 'M5 5h2v2H5z'],
}

/** Mark is a stone beside text. picture/stones.ts draws the same shapes. */
export function Mark({ kind }: { kind: MarkKind }) {
  const inner = INNER[kind]
  return (
    <svg class={`m ${kind}`} viewBox="0 0 12 12" aria-hidden="true">
      {kind !== 'gone' && <rect x="1" y="1" width="10" height="10" rx={kind === 'witness' || kind === 'observer' ? 5 : 1.5} />}
      {inner && <path class={inner[0]} d={inner[1]} />}
    </svg>
  )
}
