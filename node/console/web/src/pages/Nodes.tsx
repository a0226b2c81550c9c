import { cluster, held, loadOf, mainKind, type Node } from '../cluster'
import { count, list, millis, number, sum } from '../format'
import { Bar, Command, OnlyRack, Page } from '../parts/common'
import { Mark } from '../parts/Mark'
import { isOrAre, Linked, nodeList, verb } from '../parts/text'
import { rowNote, shownRows, type Row } from '../picture/rows'
import { brokenLinks } from '../health'
import { href } from '../state'

const ids = (nodes: Node[]) => nodes.map(n => n.id)
const rateOf = (row: Row) => sum(row.nodes, n => (n.down ? 0 : loadOf(n)?.rate ?? 0))

/** Nodes answers: which node is not well, and who says so? */
export function Nodes() {
  const rows = shownRows()
  const nodes = rows.flatMap(row => row.nodes)
  const down = nodes.filter(n => n.down)
  const sick = nodes.filter(n => !n.down && (n.slow || n.problem))
  const cut = [...new Set(brokenLinks().flat())]
  const findings = [
    down.length > 0 && `${nodeList(ids(down))} ${isOrAre(down.length)} not heard.`,
    sick.length > 0 && `${nodeList(ids(sick))} ${isOrAre(sick.length)} ${sick.every(n => n.slow) ? 'slow' : 'not well'}.`,
    cut.length > 0 && `The network ${verb('is')} cut between ${nodeList(cut)}.`,
  ].filter(Boolean)
  const well = nodes.length - down.length - sick.length
  const summary = well < nodes.length ? `${number(well)} of ${count(nodes.length, 'node')}` : well === 1 ? 'The one node' : `All ${count(well, 'node')}`
  const versions = [...Map.groupBy(nodes, n => n.version)]
  const busiest = Math.max(1, ...rows.map(rateOf))
  return (
    <Page title="Nodes" headline={[`${summary} ${isOrAre(well)} well.`, ...findings].join(' ')} command="cairn node ls">
      <OnlyRack />
      <div class={rows.length > 16 ? 'stack' : 'two wide'}>
        <section>
          <table class="nodes">
            <thead>
              <tr>
                <th>{rows[0]?.isRack ? 'Rack' : 'Node'}</th><th class="x">Location</th><th>State</th><th class="r x">Requests/s</th><th class="r">Disk sync</th>
                <th class="r x">Disk used</th><th class="r">Copies</th><th class="r x">Leaders</th><th class="x">Version</th><th class="x"><span class="sr">What if</span></th>
              </tr>
            </thead>
            <tbody>{rows.map(row => <Line key={row.name} row={row} busiest={busiest} />)}</tbody>
          </table>
          {versions.length > 1 && (
            <p class="foot">
              <Linked text={`The versions differ: ${list(versions.map(([version, on]) => `${version} on ${nodeList(ids(on))}`))}. `} /><Command text="cairn upgrade status" />
            </p>
          )}
        </section>
        <Matrix rows={rows} />
      </div>
    </Page>
  )
}

function Line({ row, busiest }: { row: Row; busiest: number }) {
  const [mark, text] = rowNote(row) ?? (['lead', 'well'] as const)
  const loads = row.nodes.filter(n => !n.down).flatMap(n => loadOf(n) ?? [])
  return (
    <tr>
      <td><a href={row.href}><b>{row.name}</b></a></td>
      <td class="x soft">{[row.zone, row.detail].filter(Boolean).join(', ')}</td>
      <td class="state"><Mark kind={mark} /> {text}</td>
      <td class="r load x"><Bar part={rateOf(row) / busiest} kind="ink" />{number(rateOf(row))}</td>
      <td class={`r ${row.nodes.some(n => n.slow) ? 'hot' : ''}`}>{loads.length > 0 ? millis(Math.max(...loads.map(l => l.sync))) : '–'}</td>
      <td class="r x">{loads.length > 0 ? `${number(Math.max(...loads.map(l => l.disk)))} %` : '–'}</td>
      <td class="r">{number(sum(row.nodes, n => held(n.piles[mainKind()])))}</td>
      <td class="r x">{number(sum(row.nodes, n => n.piles[mainKind()].lead.length))}</td>
      <td class="x">{list([...new Set(row.nodes.map(n => n.version))])}</td>
      <td class="x"><a href={href('what-if', { if: ids(row.nodes).join() })} aria-label={`What if ${row.name} stopped?`}>What if</a></td>
    </tr>
  )
}

const CELLS = { yes: 'hears', no: 'does not hear', old: 'is not known to hear' }

/** hears tells from the reports of one row's nodes whether they hear those of another. A large cluster reports only the failures. */
function hears(from: Row, to: Set<number>): keyof typeof CELLS {
  const reporters = from.nodes.filter(n => !n.down)
  if (reporters.some(n => n.deaf?.some(id => to.has(id)))) return 'no'
  return reporters.some(n => n.hears?.some(id => to.has(id)) ?? (cluster().nodes.length > 48 && cluster().info?.reporter)) ? 'yes' : 'old'
}

function Matrix({ rows }: { rows: Row[] }) {
  const columns = rows.map(row => new Set(ids(row.nodes)))
  const down = ids(cluster().nodes.filter(n => n.down))
  const links = brokenLinks()
  const finding = links.length > 0 ? `${list(links.map(([a, b]) => `n${a} does not hear n${b}`))}: look at the network between them.`
    : down.length > 0 ? `No node hears ${nodeList(down)}, and the others hear each other.`
    : 'All nodes that share a range hear each other.'
  return (
    <section class="matrix">
      <h2>Who hears whom</h2>
      <div class="scroll" tabIndex={0} role="group" aria-label="Each row hears the columns">
        <table>
          <thead><tr><td />{rows.map(row => <th scope="col"><span>{row.name}</span></th>)}</tr></thead>
          <tbody>
            {rows.map(from => (
              <tr key={from.name}>
                <th scope="row">{from.name}</th>
                {rows.map((to, i) => {
                  if (from === to && !from.isRack) return <td />
                  const cell = hears(from, columns[i])
                  return <td class={cell} title={`${from.name} ${CELLS[cell]} ${to.name}`}><i /><span class="sr">{CELLS[cell]}</span></td>
                })}
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      <div class="legend">
        A row {Object.entries(CELLS).map(([cell, text]) => <span key={cell} class={cell}><i /> {text}</span>)} a column.
      </div>
      <p class="foot"><Linked text={finding} /> <Command text="cairn node matrix" /></p>
    </section>
  )
}
