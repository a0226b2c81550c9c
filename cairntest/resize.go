package cairntest

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	waits "github.com/cairndb/cairn/internal/await"
	"github.com/cairndb/cairn/internal/dial"
)

// Add starts a new node with a locality, which may be empty. It returns the node's index when the node serves requests.
// Cairn moves copies to it afterwards. A cluster can have 9 nodes, including those that have stopped.
func (c *Cluster) Add(locality string) int {
	c.t.Helper()
	if len(c.nodes) == maxNodes {
		c.t.Fatalf("cairntest: add a node: the cluster has %d nodes already", maxNodes)
	}
	join := c.runningAddresses()
	var token string
	if c.cfg.Secure {
		token = c.createToken()
	}
	m := c.newMember(locality)
	m.cfg.Join, m.cfg.Security.Token = join, token
	c.failOnError("add", m.index, m.start())
	ctx, cancel := context.WithTimeout(context.Background(), stepTimeout)
	defer cancel()
	c.failOnError("add", m.index, m.awaitReady(ctx))
	return m.index
}

// Decommission moves all copies away from node i (from 0), removes it from the cluster, and stops it. The other nodes
// must have room for those copies. A secure cluster cannot lose node 0, whose identity the clients use.
func (c *Cluster) Decommission(i int) {
	c.t.Helper()
	if c.cfg.Secure && i == 0 {
		c.t.Fatal("cairntest: cannot decommission node 0 of a secure cluster")
	}
	m := c.nodes[i]
	m.isLeaving = true
	c.step(fmt.Sprint("decommission node ", i), func(ctx context.Context, cl clusterpb.ClusterClient) error {
		status, err := cl.Status(ctx, &clusterpb.StatusRequest{})
		if err != nil {
			return err
		}
		op := &metapb.Operation{Kind: metapb.OperationKind_OPERATION_KIND_DECOMMISSION}
		for _, n := range status.Nodes {
			if n.Node.GetAddress() == m.addr {
				op.Nodes = append(op.Nodes, n.Node.GetNodeId())
			}
		}
		return runOperation(ctx, cl, op)
	})
	c.Stop(i)
}

func runOperation(ctx context.Context, cl clusterpb.ClusterClient, op *metapb.Operation) error {
	started, err := cl.StartOperation(ctx, &clusterpb.StartOperationRequest{Operation: op})
	if err != nil {
		return err
	}
	var waiting string
	onChange := func(op *metapb.Operation) { waiting = op.Waiting }
	ended, err := waits.Operation(ctx, cl, started.Operation.OpId, 0 /* limit */, onChange)
	if err != nil {
		return fmt.Errorf("%w (waiting because %s)", err, waiting)
	}
	if ended.State != metapb.OperationState_OPERATION_STATE_DONE {
		return errors.New(ended.Outcome)
	}
	return nil
}

// step calls f with a client of a node that runs and stays. It fails the test if f fails, or exceeds stepTimeout.
func (c *Cluster) step(what string, f func(context.Context, clusterpb.ClusterClient) error) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), stepTimeout)
	defer cancel()
	conn, err := c.dialAny()
	if err == nil {
		defer conn.Close()
		err = f(ctx, clusterpb.NewClusterClient(conn))
	}
	if err != nil {
		c.t.Fatalf("cairntest: %s: %v", what, err)
	}
}

func (c *Cluster) dialAny() (*grpc.ClientConn, error) {
	for _, m := range c.nodes {
		if m.node != nil && !m.isLeaving {
			return dial.Direct(m.addr, grpc.WithTransportCredentials(c.credentials()))
		}
	}
	return nil, errors.New("no node is running")
}
