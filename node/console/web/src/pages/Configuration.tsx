import { call, useAnswer } from '../api'
import { cluster, type Document } from '../cluster'
import { count, sentence } from '../format'
import { Action } from '../parts/Action'
import { Command, Item, Missing, Page, Pending } from '../parts/common'
import { Ago, verb } from '../parts/text'
import { rollOut, type RolloutPolicy } from '../plans'
import { href, param, setParams } from '../state'
import { Controls, status } from './Operations'
import { Column, documentOn, Stages } from './Stages'

const MOST_DIFFED = 2000 // lines, because the table has their square

/** Configuration answers: which version is in force where, and is it safe to continue? */
export function Configuration({ name }: { name: string }) {
  const { documents, operations } = cluster()
  const rolling = operations.find(op => op.active && op.rollout?.document)?.rollout?.document
  const document = name ? documents.find(d => d.name === name) : documents.find(d => d.name === rolling) ?? documents[0]
  if (document) return <Details key={document.name} document={document} />
  if (name) return <Missing what="document" name={name} command="cairn config ls" />
  return (
    <Page title="Configuration" headline={`The cluster ${verb('has')} no documents with settings.`} command="cairn config ls">
      <p>Store one, and Cairn brings it to the nodes in stages: <Command text="cairn config set NAME --file settings.yaml" /></p>
    </Page>
  )
}

interface History {
  documents: { policy: RolloutPolicy | null }[]
  versions: { version: string; author: string; comment: string; created_unix_micros: string }[]
}

function Details({ document }: { document: Document }) {
  const { name, stable, previous, latest } = document
  const { nodes, documents, operations } = cluster()
  const op = operations.find(op => op.active && op.rollout?.document === name)
  const history = useAnswer(() => call<History>(`configs?name=${name}`), name, `${latest} ${stable}`)
  const plan = (to: number) => history.value && <Action plan={rollOut(name, to, stable, history.value.documents[0].policy)} />
  const byVersion = [...Map.groupBy(nodes, n => (n.down ? undefined : documentOn(n, name)?.version))].sort(([a = -1], [b = -1]) => b - a)
  const inForce = byVersion.find(([version]) => version === stable)?.[1].length
  const headline = op ? `${name} v${op.rollout!.to} ${verb('is')} being rolled out. ${status(op)}`
    : stable === 0 ? `No version of ${name} ${verb('has')} been rolled out.`
    : `${name} v${stable} ${verb('is')} ${inForce === undefined ? 'the stable version' : `on ${inForce === nodes.length ? 'all' : `${inForce} of`} ${count(nodes.length, 'node')}`}.`
  const chosen = Number(param('version')) || (op?.rollout!.to ?? latest)
  const other = chosen === stable ? previous : stable
  const drifted = nodes.filter(n => documentOn(n, name)?.differences || documentOn(n, name)?.problem)
  return (
    <Page title="Configuration" headline={headline} command={`cairn config status ${name}`}>
      <div class="bar top">
        <nav class="seg" aria-label="Documents">{documents.map(d => <a href={href(`configuration/${d.name}`)} aria-current={d === document ? 'page' : undefined}>{d.name}</a>)}</nav>
        {op ? <Controls op={op} /> : <p class="acts">{latest > stable && plan(latest)}{previous > 0 && previous < stable && plan(previous)}</p>}
      </div>
      {op ? <Stages op={op} rollout={op.rollout!} /> : (
        <section class="stages">
          {byVersion.map(([version, on]) => <Column mark={version === stable ? 'lead' : 'gone'} title={version ? `v${version}` : version === 0 ? 'No version' : 'No report'} nodes={on} document={name} />)}
        </section>
      )}
      {drifted.length > 0 && (
        <section>
          <h2>Not as the document says</h2>
          <ul class="items">{drifted.map(n => <Item mark="stuck" title={`n${n.id}`} text={sentence(documentOn(n, name)!.problem ?? `It runs with ${documentOn(n, name)!.differences!.join(', ')}`)} />)}</ul>
        </section>
      )}
      <div class="two">
        <Difference name={name} from={other} to={chosen} />
        <section>
          <h2>Versions</h2>
          <Pending answer={history} />
          <table>
            <tbody>
              {history.value?.versions.filter(v => Number(v.version) <= latest).reverse().map(v => (
                <tr key={v.version}>
                  <td><button class="text" aria-pressed={Number(v.version) === chosen} onClick={() => setParams({ version: v.version })}>v{v.version}</button> {Number(v.version) === stable && <b>stable</b>}</td>
                  <td class="soft"><Ago time={Number(v.created_unix_micros) / 1000} /></td>
                  <td class="x">{v.author}</td>
                  <td>{v.comment}</td>
                </tr>
              ))}
            </tbody>
          </table>
          {!op && ![stable, previous, latest].includes(chosen) && <p class="acts">{plan(chosen)}</p>}
        </section>
      </div>
    </Page>
  )
}

function Difference({ name, from, to }: { name: string; from: number; to: number }) {
  const lines = async (version: number) => (version ? (await call<{ version: { text: string } }>(`configs/${name}?version=${version}`)).version.text.trimEnd().split('\n') : [])
  const answer = useAnswer(async () => difference(await lines(from), await lines(to)), `${name} ${from} ${to}`)
  return (
    <section>
      <h2>{from ? `From v${from} to v${to}` : `v${to}`}</h2>
      <Pending answer={answer} />
      {answer.value && <pre class="diff">{answer.value.map(line => (line[0] === '+' ? <ins>{line}</ins> : line[0] === '-' ? <del>{line}</del> : <span>{line}</span>))}</pre>}
      <Command text={from ? `cairn config diff ${name} --from v${from} --to v${to}` : `cairn config get ${name} --version v${to}`} />
    </section>
  )
}

/** difference returns all lines, each after a sign that tells whether it was removed, added or kept. It keeps their longest common subsequence. */
function difference(a: string[], b: string[]) {
  if (Math.max(a.length, b.length) > MOST_DIFFED) throw new Error('The document is too long to compare here.')
  const common = Array.from({ length: a.length + 1 }, () => new Uint16Array(b.length + 1))
  for (let i = a.length - 1; i >= 0; i--) {
    for (let j = b.length - 1; j >= 0; j--) common[i][j] = a[i] === b[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1])
  }
  const lines: string[] = []
  for (let i = 0, j = 0; i < a.length || j < b.length; ) {
    if (a[i] === b[j]) lines.push(`  ${(j++, a[i++])}`)
    else if (j === b.length || (i < a.length && common[i + 1][j] >= common[i][j + 1])) lines.push(`- ${a[i++]}`)
    else lines.push(`+ ${b[j++]}`)
  }
  return lines
}
