package cairntest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/dial"
)

// statusTimeout limits a request for the state of all nodes.
const statusTimeout = 5 * time.Second

// status returns the state of all ranges, collected by any running node.
func (c *Cluster) status(ctx context.Context) (*clusterpb.StatusResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	failed := []error{errors.New("no running node returned the cluster status")}
	for _, a := range c.runningAddresses() {
		conn, err := dial.Direct(a, grpc.WithTransportCredentials(c.credentials()))
		if err != nil {
			return nil, err
		}
		resp, err := clusterpb.NewClusterClient(conn).Status(ctx, &clusterpb.StatusRequest{Ranges: true})
		_ = conn.Close() // no request is pending
		if err == nil {
			return resp, nil
		}
		failed = append(failed, err)
	}
	return nil, errors.Join(failed...)
}

// checkReplicated returns an error if a range lacks voters or a leader.
func (c *Cluster) checkReplicated(ctx context.Context) error {
	s, err := c.status(ctx)
	if err != nil {
		return err
	}
	if len(s.Ranges) == 0 {
		return errors.New("no ranges in the cluster status")
	}
	for _, r := range s.Ranges {
		voters := 0
		for _, rep := range r.Descriptor_.GetReplicas() {
			if rep.Role == metapb.ReplicaRole_REPLICA_ROLE_VOTER {
				voters++
			}
		}
		if want := min(c.cfg.Nodes, 3); voters < want || r.LeaderNode == 0 {
			return fmt.Errorf("range r%d of keyspace %s: %d of %d voters, leader n%d (0: none)",
				r.Descriptor_.GetRangeId(), r.Keyspace, voters, want, r.LeaderNode)
		}
	}
	return nil
}

// findLeader returns the index of the node that leads the range of a key.
func (c *Cluster) findLeader(ctx context.Context, keyspace, key string) (int, error) {
	s, err := c.status(ctx)
	if err != nil {
		return 0, err
	}
	addrs := map[uint64]string{}
	for _, n := range s.Nodes {
		addrs[n.Node.GetNodeId()] = n.Node.GetAddress()
	}
	for _, r := range s.Ranges {
		d := r.Descriptor_
		if r.Keyspace != keyspace || bytes.Compare([]byte(key), d.GetStart()) < 0 ||
			len(d.GetEnd()) > 0 && bytes.Compare([]byte(key), d.GetEnd()) >= 0 {
			continue
		}
		for _, m := range c.nodes {
			if m.addr == addrs[r.LeaderNode] && m.node != nil {
				return m.index, nil
			}
		}
		return 0, fmt.Errorf("range r%d: leader n%d (%s) is not a running node",
			d.GetRangeId(), r.LeaderNode, addrs[r.LeaderNode])
	}
	return 0, errors.New("no range contains the key")
}
