package jepsen

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/checkers"
	"github.com/cairndb/cairn/node/membership"
)

// A run has two keyspaces for clients: default, with a single range, and one with many ranges for the workloads that
// support splits. Nemeses split and merge the ranges of the latter.

// Ranges is the capability of a run with a workload that supports splits. Nemeses that split and merge ranges need it.
const Ranges Capability = "ranges"

// keyspace identifies a keyspace of a run.
type keyspace struct {
	id    base.KeyspaceID
	name  string      // name in requests; empty for default
	group *shardGroup // set if the keys are in a database
}

func defaultKeyspace() keyspace { return keyspace{id: base.KeyspaceDefault} }

// manyRangesKeyspace is the name of the keyspace with many ranges.
const manyRangesKeyspace = "ranges"

// rangeChangeState draws split keys, and counts changes of ranges. It is safe for concurrent use.
type rangeChangeState struct {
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

func (c *Changes) add(o Changes) {
	c.Splits, c.Merges = c.Splits+o.Splits, c.Merges+o.Merges
	c.Moves, c.Transfers = c.Moves+o.Moves, c.Transfers+o.Transfers
	c.Refused, c.Unanswered = c.Refused+o.Refused, c.Unanswered+o.Unanswered
}

// reset sets the function that draws split keys, and returns the changes since the previous call.
func (s *rangeChangeState) reset(drawKey func(*base.Rand) []byte) Changes {
	s.mu.Lock()
	defer s.mu.Unlock()
	previous := s.changes
	s.drawKey, s.changes = drawKey, Changes{}
	return previous
}

func (s *rangeChangeState) splitKey(r *base.Rand) []byte {
	s.mu.Lock()
	drawKey := s.drawKey
	s.mu.Unlock()
	if drawKey == nil {
		return nil
	}
	return drawKey(r)
}

func (s *rangeChangeState) add(c Changes) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.changes.add(c)
}

// CreateKeyspace creates a keyspace with many ranges.
func (c *Cluster) CreateKeyspace(ctx context.Context, name string) (id base.KeyspaceID, err error) {
	ctx, cancel := c.withTimeout(ctx, startTimeout)
	defer cancel()
	for {
		for i := range c.Nodes {
			err = c.callNode(ctx, i, statusTimeout, func(ctx context.Context, cl clusterpb.ClusterClient) error {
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
		if !sleep(ctx, pollInterval) {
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

// callNode sends a request to the Cluster service of a node, with a timeout.
func (c *Cluster) callNode(
	ctx context.Context, node int, limit time.Duration, call func(context.Context, clusterpb.ClusterClient) error,
) error {
	ctx, cancel := c.withTimeout(ctx, limit)
	defer cancel()
	conn, err := membership.DialerWith(c.transport())(c.Nodes[node].ClientAddr)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	return call(ctx, clusterpb.NewClusterClient(conn))
}

// waitIndexComplete waits until the ranges in the index cover each keyspace once, and returns them. The index may lag
// behind for a moment.
func (c *Cluster) waitIndexComplete(ctx context.Context) ([]*clusterpb.IndexedRange, error) {
	for {
		var errs []error
		for i := range c.Nodes { // some nodes may be down
			var all []*clusterpb.IndexedRange
			err := c.callNode(ctx, i, statusTimeout, func(ctx context.Context, cl clusterpb.ClusterClient) error {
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
		if !sleep(ctx, pollInterval) {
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
