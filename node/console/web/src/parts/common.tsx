import type { ComponentChildren } from 'preact'
import { useEffect } from 'preact/hooks'
import type { Answer } from '../api'
import { param, setParams, toast } from '../state'
import { Mark, type MarkKind } from './Mark'
import { Linked, named } from './text'

/** Page has the answer to its question as its headline, and the command that prints the same. */
export function Page(props: { title: string; headline: string; command: string; children?: ComponentChildren }) {
  useEffect(() => void (document.title = `${named(props.title)} · Cairn`), [props.title])
  return (
    <>
      <div class="head">
        <h1><Linked text={props.headline} /></h1>
        <Command text={props.command} />
      </div>
      {props.children}
    </>
  )
}

export function Missing({ what, name, command }: { what: string; name: string; command: string }) {
  return (
    <Page title={name} headline={`There is no ${what} “${name}” here.`} command={command}>
      <p>It may not have existed at this moment. Press <kbd>/</kbd> to find something.</p>
    </Page>
  )
}

/** copy shows the command if there is no clipboard, which browsers withhold from pages without TLS. */
export async function copy(command: string) {
  try {
    await navigator.clipboard.writeText(command)
    toast(`Copied: ${command}`)
  } catch {
    prompt('Copy this command:', command)
  }
}

export function Command({ text }: { text: string }) {
  return <button type="button" class="cli" title="Copy this command" onClick={() => copy(text)}><code>{text}</code></button>
}

/** Facts leaves out those without a value. */
export function Facts({ facts }: { facts: Record<string, ComponentChildren> }) {
  return <p class="facts">{Object.entries(facts).map(([name, value]) => (value ? <span>{name} <b>{value}</b></span> : null))}</p>
}

export function Bar({ part, kind = '' }: { part: number; kind?: string }) {
  return <span class={`prog ${kind}`}><i style={{ width: `${100 * Math.min(1, Math.max(0, part || 0))}%` }} /></span>
}

export function Item(props: { mark: MarkKind; title: ComponentChildren; text?: string; actions?: ComponentChildren; children?: ComponentChildren }) {
  return (
    <li>
      <Mark kind={props.mark} />
      <div>
        <h3>{typeof props.title === 'string' ? <Linked text={props.title} /> : props.title}</h3>
        {props.children}
        {props.text && <p><Linked text={props.text} /></p>}
      </div>
      {props.actions && <p class="acts">{props.actions}</p>}
    </li>
  )
}

export function Verdict({ mark, text }: { mark: MarkKind; text: string }) {
  return <p class="verdict"><Mark kind={mark} /><span><Linked text={text} /></span></p>
}

/** Choice sets a parameter of the address. The first option is the default. */
export function Choice({ label, name, options, chosen }: { label: string; name: string; options: Record<string, string>; chosen?: string }) {
  chosen ??= param(name) || Object.keys(options)[0]
  return (
    <div class="seg" role="group" aria-label={label}>
      {Object.entries(options).map(([key, text]) => <button aria-pressed={key === chosen} onClick={() => setParams({ [name]: key })}>{text}</button>)}
    </div>
  )
}

/** Pending stands for an answer that has not arrived. The style sheet hides it for the first 200 ms. */
export function Pending({ answer }: { answer: Answer<unknown> }) {
  if (answer.error) return <Verdict mark="stuck" text={answer.error} />
  return answer.value ? null : <p class="pending">Asking the cluster…</p>
}

/** OnlyRack shows, and removes, the restriction of a page to one rack. */
export function OnlyRack() {
  return param('at') ? <button class="chip" onClick={() => setParams({ at: '' })}>Only {param('at')} <span aria-hidden="true">×</span></button> : null
}
