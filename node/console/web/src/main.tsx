import { render } from 'preact'
import { useErrorBoundary } from 'preact/hooks'
import { cluster } from './cluster'
import { Header } from './frame/Header'
import { applyTheme, onKey } from './frame/keys'
import { Tense } from './frame/Tense'
import { TimeLine } from './frame/TimeLine'
import { Unknown } from './frame/Unknown'
import { Configuration } from './pages/Configuration'
import { Events } from './pages/Events'
import { NodePage } from './pages/Node'
import { Nodes } from './pages/Nodes'
import { OperationPage, Operations } from './pages/Operations'
import { Overview } from './pages/Overview'
import { ShardPage } from './pages/Shard'
import { Shards } from './pages/Shards'
import { WhatIf } from './pages/WhatIf'
import { OpenDialog } from './parts/Action'
import { Missing, Page } from './parts/common'
import { start, state } from './state'

function Route() {
  const [page, ...rest] = state.path
  const name = rest.join('/')
  if (!cluster().info) return <Unknown />
  switch (page) {
    case 'overview': return <Overview />
    case 'what-if': return <WhatIf />
    case 'nodes': return name ? <NodePage name={name} /> : <Nodes />
    case 'shards': return name ? <ShardPage name={name} /> : <Shards />
    case 'operations': return name ? <OperationPage id={name} /> : <Operations />
    case 'configuration': return <Configuration name={name} />
    case 'events': return <Events />
    default: return <Missing what="page" name={page} command="cairn help" />
  }
}

/** Main keeps a bug in one page from blanking the others. */
function Main() {
  const [error] = useErrorBoundary(reportError)
  return (
    <main id="main" tabIndex={-1}>
      {error ? <Page title="Error" headline="This page has a bug." command="cairn status"><p>{String(error)}. The other pages and the command still work.</p></Page> : <Route />}
      <p id="toast" role="status">{state.toast}</p>
    </main>
  )
}

applyTheme()
matchMedia('(prefers-color-scheme: dark)').addEventListener('change', applyTheme)
addEventListener('keydown', onKey)
start(() => render(<><Header /><Tense /><Main key={state.path.join()} /><TimeLine /><OpenDialog /></>, document.body))
