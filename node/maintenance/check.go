package maintenance

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
)

// CheckCluster is what a check needs from the cluster. Its methods return the errors of internal/base.
type CheckCluster interface {
	Range(ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, error)
	// Descriptor returns the range that holds key, from a replica that has applied all committed entries.
	Descriptor(ctx context.Context, ks base.KeyspaceID, key []byte) (*metapb.RangeDescriptor, error)
	// ChecksumAt hashes a page of a node's replica. An empty request only returns the range's state.
	ChecksumAt(
		ctx context.Context, node base.NodeID, id base.RangeID, req *kvpb.ChecksumRequest,
	) (*kvpb.ChecksumResponse, error)
	// ReportDivergenceTo tells a node that its replica differs from others.
	ReportDivergenceTo(ctx context.Context, node base.NodeID, d *nodepb.Divergence) error
}

// CheckConfig configures a check.
type CheckConfig struct {
	Cluster CheckCluster
	// Keyspaces returns the keyspaces created by users.
	Keyspaces func(context.Context) ([]*metapb.KeyspaceRecord, error)
	// Status returns the status of all nodes and their replicas.
	Status        func(context.Context) *clusterpb.StatusResponse
	SnapshotPause time.Duration // between two attempts to confirm a difference
	// PagePause is the pause between two pages of a range. The default is none.
	PagePause time.Duration
	Logger    *slog.Logger
}

// EnsureDefaults sets fields that are zero.
func (c *CheckConfig) EnsureDefaults() {
	c.SnapshotPause = cmp.Or(c.SnapshotPause, checkSnapshotPause)
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
}

// Check checks the consistency of a live cluster while it is in use.
//
//   - Tiling: the index entries cover each keyspace exactly once, and so do the ranges' own descriptors.
//   - Index: the index agrees with the ranges. It may lag, so a difference counts only if it persists in all later
//     snapshots. It must never be ahead of a range, and no generation may decrease.
//   - Replicas: all replicas of a range hold the same versions at a revision that each has applied. Versions up to a
//     revision never change, except by a compaction, so the range can be in use (meta/apply, HashVersions).
//
// A check also reports what it could not check: nodes that are down, and ranges without a quorum.
//
// Check calls send with progress and findings, one call at a time. The last call has the summary. It returns an error
// if it could check nothing.
func Check(
	ctx context.Context, cfg CheckConfig, req *clusterpb.CheckRequest, send func(*clusterpb.CheckResponse) error,
) error {
	c := newChecker(cfg, send)
	c.onlyKeyspace = req.Keyspace
	started := time.Now()
	first, err := c.takeSnapshot(ctx)
	if err != nil {
		return err
	}
	if len(first.keyspaces) == 0 {
		return status.Errorf(codes.NotFound, "keyspace %s does not exist: list keyspaces with cairn keyspace ls",
			req.Keyspace)
	}
	last, err := c.confirm(ctx, first)
	if err != nil {
		return err
	}
	c.count(last)
	if !req.NoChecksums {
		c.compareAll(ctx, last)
	}
	if err := c.checkGenerations(ctx, first); err != nil {
		return err
	}
	for _, n := range c.absent { // ranges known only to these nodes were not checked
		if id := base.NodeID(n.Node.NodeId); c.uncheckedByNode[id] == nil {
			c.uncheckedByNode[id] = &clusterpb.CheckUnseen{NodeId: n.Node.NodeId, Reason: n.Error}
		}
	}
	byNode := func(a, b *clusterpb.CheckUnseen) int { return cmp.Compare(a.NodeId, b.NodeId) }
	for _, n := range slices.SortedFunc(maps.Values(c.uncheckedByNode), byNode) {
		c.reportUnchecked(n)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.summary.Micros = uint64(time.Since(started).Microseconds())
	if err := cmp.Or(c.sendErr, ctx.Err()); err != nil {
		return err
	}
	return send(&clusterpb.CheckResponse{Body: &clusterpb.CheckResponse_Summary{Summary: &c.summary}})
}

// checker is a running check.
type checker struct {
	cfg          CheckConfig
	onlyKeyspace string // keyspace to check; empty: all

	mu              sync.Mutex
	send            func(*clusterpb.CheckResponse) error
	sendErr         error
	summary         clusterpb.CheckSummary
	absent          []*clusterpb.NodeEntry                 // members that do not respond
	down            map[base.NodeID]string                 // nodes that do not respond, with the reason
	uncheckedByNode map[base.NodeID]*clusterpb.CheckUnseen // what could not be checked on each node
}

func newChecker(cfg CheckConfig, send func(*clusterpb.CheckResponse) error) *checker {
	cfg.EnsureDefaults()
	return &checker{
		cfg:             cfg,
		send:            send,
		uncheckedByNode: map[base.NodeID]*clusterpb.CheckUnseen{},
		down:            map[base.NodeID]string{},
	}
}

func (c *checker) emit(r *clusterpb.CheckResponse) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.sendErr == nil {
		c.sendErr = c.send(r)
	}
}

func (c *checker) reportFinding(f *clusterpb.CheckFinding) {
	c.mu.Lock()
	c.summary.Findings++
	c.mu.Unlock()
	c.cfg.Logger.Error("consistency check found a problem",
		"part", f.Part, "keyspace", f.Keyspace, "range", base.RangeID(f.RangeId),
		"node", base.NodeID(f.NodeId), "what", f.What, "here", f.Here, "there", f.There)
	c.emit(&clusterpb.CheckResponse{Body: &clusterpb.CheckResponse_Finding{Finding: f}})
}

func (c *checker) reportUnchecked(u *clusterpb.CheckUnseen) {
	c.mu.Lock()
	c.summary.Unseen++
	c.mu.Unlock()
	c.emit(&clusterpb.CheckResponse{Body: &clusterpb.CheckResponse_Unseen{Unseen: u}})
}

func (c *checker) progress(activity string, done, total int) {
	assert.Debug(0 < done && done <= total, "a check has done more than all of its work")
	c.emit(&clusterpb.CheckResponse{Body: &clusterpb.CheckResponse_Progress{
		Progress: &clusterpb.CheckProgress{Doing: activity, Done: uint64(done), Of: uint64(total)}}})
}

// recordMissed records a replica that could not be checked because of its node.
func (c *checker) recordMissed(node base.NodeID, reason string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.uncheckedByNode[node] == nil {
		c.uncheckedByNode[node] = &clusterpb.CheckUnseen{NodeId: uint64(node), Reason: reason}
	}
	c.uncheckedByNode[node].Replicas++
}

// downReason returns the reason why a node does not respond, or an empty string if it does.
func (c *checker) downReason(node base.NodeID) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.down[node]
}

func (c *checker) count(snap *snapshot) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.summary.Keyspaces, c.summary.Ranges = uint64(len(snap.keyspaces)), uint64(len(snap.fromRanges))
	for _, s := range snap.keyspaces {
		c.summary.IndexEntries += uint64(len(snap.entries[s.id]))
	}
}
