import { sentence } from '../format'
import { Command, Item, Page } from '../parts/common'
import { isPast, state } from '../state'

/** Unknown stands for every page while nothing is known about the cluster, and says why. */
export function Unknown() {
  const { lost } = state
  if (lost?.status === 401 || lost?.status === 403) {
    return (
      <Page title="No permission" headline={lost.status === 401 ? 'This cluster is secure: show who you are.' : 'You may not see this cluster.'} command="cairn console">
        <p>{sentence(lost.reason)}</p>
        <section>
          <h2>Ways in</h2>
          <ul class="items">
            <Item mark="out" title="Use the credentials of the command line" text="It prints an address for this browser. On a node’s machine it needs no flags."
              actions={<Command text={`cairn console --host ${location.host} --certs DIR`} />} />
            <Item mark="out" title="Or give this browser your certificate" text="Import the file in the browser’s settings, and open this page again."
              actions={<Command text="openssl pkcs12 -export -in DIR/client.crt -inkey DIR/client.key -out me.p12" />} />
            <Item mark="gone" title="An admin creates DIR for you" actions={<Command text="cairn user add NAME --role viewer --out DIR" />} />
          </ul>
        </section>
      </Page>
    )
  }
  if (lost) {
    return (
      <Page title="No connection" headline={lost.reason ? 'This node cannot show a cluster.' : 'This node does not answer.'} command="cairn status">
        <p>{lost.reason && sentence(lost.reason)} The page tries again every two seconds.</p>
      </Page>
    )
  }
  if (isPast() && state.heard) return <Page title="Past" headline="This node has no record of that moment." command="cairn events"><p>It was not running, or the moment is too long ago.</p></Page>
  return <h1 class="pending">Reading the cluster…</h1>
}
