package cluster

import (
	"context"

	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/node/membership"
)

// SetFaults replaces the injected disk and clock faults of a node.
func (c *Cluster) SetFaults(ctx context.Context, i int, req *nodepb.SetFaultsRequest) error {
	if req.Clock != nil {
		c.clockFaults.Store(true)
	}
	c.Nodes[i].expectExitIf(EndsNode(req.GetDisk()))
	ctx, cancel := c.WithTimeout(ctx, StatusTimeout)
	defer cancel()
	conn, err := membership.DialerWith(c.transport())(c.Nodes[i].ClientAddr)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	_, err = nodepb.NewFaultsClient(conn).SetFaults(ctx, req)
	return err
}

// EndsNode reports whether the given disk faults force a node to exit.
func EndsNode(d *nodepb.Disk) bool {
	return d.GetFailReads() || d.GetFailWrites() || d.GetFailSyncs() || d.GetFull()
}
