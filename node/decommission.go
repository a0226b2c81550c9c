package node

import (
	"context"

	"github.com/cairndb/cairn/internal/base"
)

// drainClients gracefully stops the server of a decommissioned node, before the node reports its removal through Fatal
// and the process exits. Clients are told to use other nodes, and get the responses to the requests that they have
// sent.
func (n *Node) drainClients(ctx context.Context) {
	n.cfg.Logger.Info("node has left the cluster: finishing the requests of its clients")
	ctx, cancel := context.WithTimeout(ctx, base.DepartureTimeout)
	defer cancel()
	stopServer(ctx, n.server)
}
