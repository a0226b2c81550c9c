package maintenance

import (
	"context"
	"math"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/router"
)

// HashKV hashes the versions of a keyspace that a compaction at the revision would keep; revision 0 is the newest. It
// reads local replicas if possible.
//
// It uses the same checksum as the consistency check, continued from page to page and from range to range in key order.
// So the hash does not depend on the replicas that were read, on the bounds of ranges, or on compactions up to the
// revision. etcd's hash, too, is the same before and after a compaction at its revision.
func (r *Replicas) HashKV(ctx context.Context, ks base.KeyspaceID, revision int64) (*pb.HashKVResponse, error) {
	splits, err := r.CanSplit(ctx, ks)
	if err != nil {
		return nil, err
	}
	h := &keyspaceHash{replicas: r, keyspace: ks, sharded: splits, requested: max(revision, 0)}
	for h.restart(); !h.done; {
		if err := h.hashPage(ctx); err != nil {
			return nil, err
		}
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
	return h.answer(), nil
}

// keyspaceHash is a hash in progress.
type keyspaceHash struct {
	replicas  *Replicas
	keyspace  base.KeyspaceID
	sharded   bool
	requested int64 // revision that the client asked for; 0: the newest

	revision  int64 // revision of the hash; 0: not chosen yet
	compacted int64 // highest compacted revision of any range
	latest    int64 // highest revision seen

	after *kvpb.VersionPosition // last version included; nil: none
	state []byte
	sum   uint64
	done  bool
}

// answer returns the response once the hash is complete.
func (h *keyspaceHash) answer() *pb.HashKVResponse {
	assert.Debug(h.done && (h.requested == 0 || h.revision == h.requested),
		"a hash is incomplete, or has another revision than the requested one")
	return &pb.HashKVResponse{
		Header: &pb.ResponseHeader{Revision: h.latest}, Hash: uint32(h.sum>>32) ^ uint32(h.sum),
		CompactRevision: h.compacted, HashRevision: h.revision,
	}
}

// restart restarts the hash. Unless the client asked for a specific revision, the revision is chosen again, because a
// compaction may have passed it.
func (h *keyspaceHash) restart() {
	h.revision, h.after, h.state, h.sum = h.requested, nil, nil, 0
}

// hashPage hashes one page, or determines the revision first. Each page has the timeout of a request; the whole hash is
// limited only by the caller's context.
func (h *keyspaceHash) hashPage(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	if h.revision == 0 && h.sharded { // choose a revision that all ranges have reached
		fixed, err := h.replicas.FixKeyspace(ctx, h.keyspace)
		if err != nil {
			return err
		}
		h.revision = fixed
	}
	var resp *kvpb.ChecksumResponse
	err := h.replicas.OnLeader(ctx, h.keyspace,
		h.after.GetKey(), func(ctx context.Context, l router.Leader) (err error) {
			resp, err = h.replicas.ChecksumAt(ctx, h.replicas.preferLocal(l),
				base.RangeID(l.Range.RangeId), &kvpb.ChecksumRequest{
					Revision:   h.revision,
					Compacted:  h.revision,
					Generation: l.Range.Generation,
					After:      h.after,
					State:      h.state,
				})
			return err
		})
	switch {
	case err == nil:
		return h.onResponse(resp)
	case status.Code(err) == codes.OutOfRange && h.sharded:
		// The range has not reached the revision, so advance it. BumpRevision refuses a revision in the future.
		return h.replicas.BumpRevision(ctx, h.keyspace, h.after.GetKey(), h.revision)
	case status.Code(err) == codes.OutOfRange:
		return rpctypes.ErrGRPCFutureRev
	}
	return err
}

// onResponse processes a replica's response.
func (h *keyspaceHash) onResponse(resp *kvpb.ChecksumResponse) error {
	h.latest, h.compacted = max(h.latest, resp.Revision), max(h.compacted, resp.Compacted)
	switch {
	case resp.Hashed && !resp.End:
		h.state, h.sum, h.after = resp.State, resp.Sum, resp.Reached
	case resp.Hashed:
		next := resp.Descriptor_.GetEnd()
		h.state, h.sum, h.done = resp.State, resp.Sum, len(next) == 0
		h.after = &kvpb.VersionPosition{Key: next, Revision: math.MaxInt64} // before the first version of that key
	case h.revision > 0 && resp.Compacted <= h.revision:
		h.replicas.Learn(resp.Descriptor_) // the range was split or merged
	default:
		if h.requested > 0 && h.requested < h.compacted {
			return rpctypes.ErrGRPCCompacted
		}
		h.restart()
		if h.revision == 0 && !h.sharded {
			h.revision = resp.Revision
		}
	}
	return nil
}
