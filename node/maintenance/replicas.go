package maintenance

import (
	"context"

	"golang.org/x/time/rate"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/kv/snapfile"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/store"
)

// Replicas reads whole replicas: to hash them, and for snapshots of clients' data. Each node reads its own replicas,
// one page per request, after they have applied everything that was committed before the request. The bytes per second
// and the concurrency are limited, so that these reads do not slow down clients.
type Replicas struct {
	nodepb.UnimplementedReplicasServer
	*router.Router
	store     *store.Store
	node      base.NodeID
	checksums readLimiter
	exports   readLimiter
}

var _ nodepb.ReplicasServer = (*Replicas)(nil)

// NewReplicas returns the reader of a node's replicas.
func NewReplicas(node base.NodeID, s *store.Store, rt *router.Router) *Replicas {
	return &Replicas{
		Router: rt, store: s, node: node,
		checksums: newReadLimiter("checksums of replicas", store.ChecksumsAtOnce,
			store.ChecksumBytesPerSecond, store.ChecksumPageBytes),
		exports: newReadLimiter("reads for snapshots", snapfile.ArchivePagesAtOnce,
			snapfile.ArchiveBytesPerSecond, snapfile.ArchivePageBytes),
	}
}

// readLimiter limits the concurrency and the rate of one kind of bulk read: checksums or exports.
type readLimiter struct {
	busy  *base.Throttled // returned if a request would time out while it waits
	slots chan struct{}
	rate  *rate.Limiter
}

func newReadLimiter(what string, atOnce int, bytesPerSecond rate.Limit, burst int) readLimiter {
	return readLimiter{
		&base.Throttled{What: what, RetryAfter: base.ThrottleRetry},
		make(chan struct{}, atOnce),
		rate.NewLimiter(bytesPerSecond, burst),
	}
}

// pace returns a function that blocks until the given number of bytes may be read.
func (l *readLimiter) pace(ctx context.Context) func(bytes int) error {
	return func(bytes int) error {
		if l.rate.WaitN(ctx, bytes) != nil {
			return l.busy
		}
		return nil
	}
}

// enter waits for a slot.
func (l *readLimiter) enter(ctx context.Context) (leave func(), err error) {
	select {
	case l.slots <- struct{}{}:
		return func() { <-l.slots }, nil
	case <-ctx.Done():
		return nil, l.busy
	}
}

// awaitCaughtUp waits until the local replica has applied everything that is committed.
func (r *Replicas) awaitCaughtUp(ctx context.Context, id base.RangeID) error {
	if !r.store.Has(id) {
		return r.Absent(id)
	}
	return r.store.AwaitRead(ctx, id)
}

// Checksum implements nodepb.ReplicasServer: it hashes a page of the local replica. An empty request only returns the
// range's state.
func (r *Replicas) Checksum(ctx context.Context, req *kvpb.ChecksumRequest) (*kvpb.ChecksumResponse, error) {
	id := base.RangeID(req.RangeId)
	if err := r.awaitCaughtUp(ctx, id); err != nil {
		return nil, err
	}
	if req.Revision > 0 {
		leave, err := r.checksums.enter(ctx)
		if err != nil {
			return nil, err
		}
		defer leave()
	}
	return r.store.Checksum(id, req, r.checksums.pace(ctx))
}

// ChecksumAt hashes a page of a node's replica. It does not retry.
func (r *Replicas) ChecksumAt(
	ctx context.Context, node base.NodeID, id base.RangeID, req *kvpb.ChecksumRequest,
) (*kvpb.ChecksumResponse, error) {
	req.RangeId = uint64(id)
	return nodepb.NewReplicasClient(r.Conn(node)).Checksum(ctx, req)
}

// ReportDivergenceTo tells a node that its replica differs from others.
func (r *Replicas) ReportDivergenceTo(ctx context.Context, node base.NodeID, d *nodepb.Divergence) error {
	req := &nodepb.ReportDivergenceRequest{Divergence: d}
	_, err := nodepb.NewReplicasClient(r.Conn(node)).ReportDivergence(ctx, req)
	return err
}

// Export implements nodepb.ReplicasServer: it returns a page of versions or leases of the local replica.
func (r *Replicas) Export(ctx context.Context, req *kvpb.ExportRequest) (*kvpb.ExportResponse, error) {
	id := base.RangeID(req.RangeId)
	if err := r.awaitCaughtUp(ctx, id); err != nil {
		return nil, err
	}
	if req.Revision > 0 {
		leave, err := r.exports.enter(ctx)
		if err != nil {
			return nil, err
		}
		defer leave()
	}
	return r.store.Export(id, req, r.exports.pace(ctx))
}

// preferLocal returns this node if it has a replica of the range that can catch up, and otherwise the range's leader.
func (r *Replicas) preferLocal(l router.Leader) base.NodeID {
	if r.store.Has(base.RangeID(l.Range.RangeId)) && !r.store.DiskStalled() {
		return r.node
	}
	return l.Node
}
