import type { ComponentChildren } from 'preact'
import { useLayoutEffect, useRef, useState } from 'preact/hooks'
import { useAnswer } from '../api'
import { cluster } from '../cluster'
import { changed, isPast, param, state, toast } from '../state'
import { Command, copy, Pending, Verdict } from './common'
import { Linked, named } from './text'

/** Plan is a change that the operator can make. */
export interface Plan {
  label: string
  question: string
  confirm: string
  text: string
  command: string
  danger?: boolean
  admin?: boolean
  /** run makes the change, or with dryRun only checks it. It returns the steps or warnings of the node. */
  run(dryRun: boolean): Promise<string[]>
}

let dialog: ComponentChildren // outside the page, so that it stays when the page changes

export const OpenDialog = () => <>{dialog}</>

export function showDialog(content: ComponentChildren) {
  dialog = content
  changed()
}

/** locked returns why a change cannot be made now, or nothing. */
function locked(plan: Plan) {
  if (isPast()) return 'You are looking at the past. Press L for now.'
  if (param('if')) return 'This is a what-if. Press Esc to leave it.'
  if (state.lost) return 'Not while the connection is lost: what you see is old.'
  if (!state.viewer?.[plan.admin ? 'mayAdmin' : 'mayOperate']) return `This needs the role ${plan.admin ? 'admin' : 'operator'}.`
  if (!cluster().info?.reporter) return 'Changes need a majority of the nodes.'
}

/** Action is a button that first shows what would happen, and a $ that copies the same change as a command. */
export function Action({ plan }: { plan: Plan }) {
  const reason = locked(plan)
  return (
    <span class={`act ${plan.danger ? 'bad' : ''}`}>
      <button aria-disabled={reason ? true : undefined} title={reason} onClick={() => (reason ? toast(reason) : showDialog(<Confirm plan={plan} />))}>
        {named(plan.label)}…
      </button>
      <button class="d" title={plan.command} aria-label={`Copy the command: ${plan.command}`} onClick={() => copy(plan.command)}>$</button>
    </span>
  )
}

export function Dialog({ title, children, button }: { title: string; children: ComponentChildren; button?: ComponentChildren }) {
  const element = useRef<HTMLDialogElement>(null)
  useLayoutEffect(() => element.current!.showModal(), [])
  return (
    <dialog ref={element} aria-labelledby="question" onClose={() => showDialog(null)}>
      <h2 id="question">{title}</h2>
      {children}
      <p class="acts">
        {button}
        <span class="act"><button autofocus onClick={() => element.current!.close()}>Close</button></span>
      </p>
    </dialog>
  )
}

function Confirm({ plan }: { plan: Plan }) {
  const dryRun = useAnswer(() => plan.run(true), plan.command)
  const [attempt, setAttempt] = useState<{ running?: boolean; error?: string }>({})
  const run = () => {
    setAttempt({ running: true })
    plan.run(false).then(() => showDialog(null), (error: Error) => setAttempt({ error: error.message }))
  }
  const button = <span class={`act ${plan.danger ? 'bad' : 'main'}`}><button disabled={!dryRun.value || attempt.running} onClick={run}>{plan.confirm}</button></span>
  return (
    <Dialog title={named(plan.question)} button={button}>
      <p>{named(plan.text)}</p>
      <Pending answer={dryRun} />
      {dryRun.value && dryRun.value.length > 0 && <ul>{dryRun.value.map(step => <li><Linked text={step} /></li>)}</ul>}
      {attempt.error && <Verdict mark="dead" text={attempt.error} />}
      <p><Command text={plan.command} /></p>
    </Dialog>
  )
}
