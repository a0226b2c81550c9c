package cluster

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/checkers"
	"github.com/cairndb/cairn/node/membership"
)

// A run has two keyspaces for clients: default, with a single range, and one with many ranges for the workloads that
// support splits. Nemeses split and merge the ranges of the latter.

// Ranges is the capability of a run with a workload that supports splits. Nemeses that split and merge ranges need it.
const Ranges Capability = "ranges"

// Keyspace identifies a keyspace of a run.
type Keyspace struct {
	ID    base.KeyspaceID
	Name  string      // name in requests; empty for default
	Group *ShardGroup // set if the keys are in a database
}

// DefaultKeyspace returns the keyspace with a single range.
func DefaultKeyspace() Keyspace { return Keyspace{ID: base.KeyspaceDefault} }

// ManyRangesKeyspace is the name of the keyspace with many ranges.
const ManyRangesKeyspace = "ranges"

// RangeChangeState draws split keys, and counts changes of ranges. It is safe for concurrent use.
type RangeChangeState struct {
	mu      sync.Mutex
	drawKey func(*base.Rand) []byte // returns a split key next to a key in use; nil if there is none
	changes Changes
}

// Changes counts the range changes made by nemeses.
type Changes struct {
	Splits     int `json:"splits"`
	Merges     int `json:"merges"`
	Moves      int `json:"moves"`      // completed or canceled relocations
	Transfers  int `json:"transfers"`  // leadership transfers
	Refused    int `json:"refused"`    // for example a split at an existing boundary
	Unanswered int `json:"unanswered"` // without a response, so they may have taken effect
}

// Add adds other counts to c.
func (c *Changes) Add(o Changes) {
	c.Splits, c.Merges = c.Splits+o.Splits, c.Merges+o.Merges
	c.Moves, c.Transfers = c.Moves+o.Moves, c.Transfers+o.Transfers
	c.Refused, c.Unanswered = c.Refused+o.Refused, c.Unanswered+o.Unanswered
}

// Reset sets the function that draws split keys, and returns the changes since the previous call.
func (s *RangeChangeState) Reset(drawKey func(*base.Rand) []byte) Changes {
	s.mu.Lock()
	defer s.mu.Unlock()
	previous := s.changes
	s.drawKey, s.changes = drawKey, Changes{}
	return previous
}

// Changes returns the changes since the last call of Reset.
func (s *RangeChangeState) Changes() Changes {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.changes
}

// SplitKey draws a split key. It returns nil if no key is in use.
func (s *RangeChangeState) SplitKey(r *base.Rand) []byte {
	s.mu.Lock()
	drawKey := s.drawKey
	s.mu.Unlock()
	if drawKey == nil {
		return nil
	}
	return drawKey(r)
}

// Add counts changes.
func (s *RangeChangeState) Add(c Changes) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.changes.Add(c)
}

// CreateKeyspace creates a keyspace with many ranges.
func (c *Cluster) CreateKeyspace(ctx context.Context, name string) (id base.KeyspaceID, err error) {
	ctx, cancel := c.WithTimeout(ctx, startTimeout)
	defer cancel()
	for {
		for i := range c.Nodes {
			err = c.CallNode(ctx, i, StatusTimeout, func(ctx context.Context, cl clusterpb.ClusterClient) error {
				resp, err := cl.CreateKeyspace(ctx, &clusterpb.CreateKeyspaceRequest{Name: name})
				id = base.KeyspaceID(resp.GetKeyspace().GetKeyspaceId())
				if status.Code(err) == codes.AlreadyExists { // an attempt that timed out has succeeded
					id, err = findKeyspace(ctx, cl, name)
				}
				return err
			})
			if err == nil {
				return id, nil
			}
		}
		if !Sleep(ctx, PollInterval) {
			return 0, fmt.Errorf("cannot create keyspace %s: %w", name, err)
		}
	}
}

func findKeyspace(ctx context.Context, cl clusterpb.ClusterClient, name string) (base.KeyspaceID, error) {
	resp, err := cl.ListKeyspaces(ctx, &clusterpb.ListKeyspacesRequest{})
	for _, k := range resp.GetKeyspaces() {
		if k.Name == name {
			return base.KeyspaceID(k.KeyspaceId), nil
		}
	}
	return 0, cmp.Or(err, errors.New("it exists, but is not listed"))
}

// CallNode sends a request to the Cluster service of a node, with a timeout.
func (c *Cluster) CallNode(
	ctx context.Context, node int, limit time.Duration, call func(context.Context, clusterpb.ClusterClient) error,
) error {
	ctx, cancel := c.WithTimeout(ctx, limit)
	defer cancel()
	conn, err := membership.DialerWith(c.transport())(c.Nodes[node].ClientAddr)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	return call(ctx, clusterpb.NewClusterClient(conn))
}

// WaitIndexComplete waits until the ranges in the index cover each keyspace once, and returns them. The index may lag
// behind for a moment.
func (c *Cluster) WaitIndexComplete(ctx context.Context) ([]*clusterpb.IndexedRange, error) {
	for {
		var errs []error
		for i := range c.Nodes { // some nodes may be down
			var all []*clusterpb.IndexedRange
			err := c.CallNode(ctx, i, StatusTimeout, func(ctx context.Context, cl clusterpb.ClusterClient) error {
				resp, err := cl.ListRanges(ctx, &clusterpb.ListRangesRequest{})
				all = resp.GetRanges()
				return err
			})
			if err == nil {
				err = coverageError(all)
			}
			if err == nil {
				return all, nil
			}
			errs = append(errs, fmt.Errorf("%s: %w", c.Nodes[i].Name, err))
		}
		if !Sleep(ctx, PollInterval) {
			return nil, errors.Join(errs...)
		}
	}
}

// coverageError describes gaps and overlaps of ranges.
func coverageError(all []*clusterpb.IndexedRange) error {
	if what := checkers.CoverageErrors(all); what != "" {
		return errors.New(what)
	}
	return nil
}

// DescriptorsOf returns the ranges of a keyspace in the order of their keys.
func DescriptorsOf(st *clusterpb.StatusResponse, ks base.KeyspaceID) (out []*metapb.RangeDescriptor) {
	for _, r := range st.Ranges {
		if base.KeyspaceID(r.Descriptor_.GetKeyspaceId()) == ks {
			out = append(out, r.Descriptor_)
		}
	}
	slices.SortFunc(out, func(a, b *metapb.RangeDescriptor) int { return bytes.Compare(a.Start, b.Start) })
	return out
}

// HasReplicaAt reports whether a range has a replica on the node at an address.
func HasReplicaAt(nodes []*clusterpb.NodeEntry, d *metapb.RangeDescriptor, address string) bool {
	return slices.ContainsFunc(nodes, func(n *clusterpb.NodeEntry) bool {
		return n.Node.GetAddress() == address &&
			slices.ContainsFunc(d.GetReplicas(), func(r *metapb.Replica) bool { return r.NodeId == n.Node.GetNodeId() })
	})
}
