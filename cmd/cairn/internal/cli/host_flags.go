package cli

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/meta/liveness"
)

// AddHostFlags adds --host and --certs to a command, and returns the node that they select.
func AddHostFlags(c *cobra.Command, e Env) *Host {
	h := defaultHost(e)
	h.connectWait, h.notice = defaultConnectWait, &waitNotice{stderr: e.Err}
	c.Flags().StringVar(&h.Address, "host", h.Address,
		"connect to the node at `HOST:PORT`, or give the store directory of a secure node on this machine "+
			"to connect as admin; $"+HostEnv+" changes the default")
	c.Flags().StringVar(&h.certs, "certs", h.certs,
		"connect with TLS, using the certificates that cairn user add wrote "+
			"to `DIR`; $"+CertsEnv+" changes the default")
	CompleteFlag(c, "host", Completer(e, listAddresses))
	return h
}

func listAddresses(ctx context.Context, cl clusterpb.ClusterClient) (out []string, err error) {
	resp, err := cl.ListNodes(ctx, &clusterpb.ListNodesRequest{Local: true})
	names := DirectoryOf(RecordsOf(resp))
	for _, n := range resp.GetNodes() {
		if r := n.Record; !liveness.IsFinal(r.State) && r.Address != "" {
			out = append(out, r.Address+"\t"+names.Name(r.NodeId))
		}
	}
	return out, err
}
