package router

import (
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/txn"
)

// Compact compacts all ranges of a keyspace at one revision. The ranges are independent of each other. It is
// idempotent: a range that is already compacted stays so. If it fails after it has compacted some ranges, its error is
// *base.Ambiguous.
func (r *Router) Compact(
	ctx context.Context, ks base.KeyspaceID, req *pb.CompactionRequest,
) (*pb.CompactionResponse, error) {
	raw, err := proto.Marshal(req)
	if err != nil {
		return nil, err
	}
	if splits, err := r.CanSplit(ctx, ks); err != nil {
		return nil, err
	} else if !splits {
		return r.compactRange(ctx, ks, nil, req.Revision, raw)
	}
	last, err := r.compactRanges(ctx, ks, req.Revision, raw)
	if err != nil && last != nil {
		return nil, &base.Ambiguous{Cause: err}
	}
	return last, err
}

// compactRanges compacts one range after the other. It returns the response of the last range that it has compacted,
// even with an error.
func (r *Router) compactRanges(
	ctx context.Context, ks base.KeyspaceID, revision int64, raw []byte,
) (last *pb.CompactionResponse, _ error) {
	var refusal error
	for key := []byte(nil); ; {
		// Refresh the route. A compaction names no key, so the wrong range would not refuse it.
		if _, err := r.Descriptor(ctx, ks, key); err != nil {
			return last, err
		}
		resp, err := r.compactRange(ctx, ks, key, revision, raw)
		switch {
		case err == nil:
			last = resp
		case errors.Is(err, rpctypes.ErrGRPCCompacted):
			refusal = err
		default:
			return last, err
		}
		// Read the range's end only now, because the range may have split before it was compacted. Later splits and
		// merges keep the compaction.
		d, err := r.Descriptor(ctx, ks, key)
		if err != nil {
			return last, err
		}
		key = d.End
		if len(key) == 0 {
			break
		}
	}
	if last == nil {
		return nil, refusal // all ranges were already compacted
	}
	return last, nil
}

// compactRange compacts the range that holds key. It has its own timeout, because the client's deadline is meant for
// all ranges together.
func (r *Router) compactRange(
	ctx context.Context, ks base.KeyspaceID, key []byte, revision int64, req []byte,
) (*pb.CompactionResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	cmd := &kvpb.Command{Body: &kvpb.Command_Compaction{Compaction: req}}
	msg, err := r.Write(ctx, ks, key, cmd)
	if r.mayBeBehind(ctx, ks, err) {
		if err = r.BumpRevision(ctx, ks, key, revision); err == nil {
			msg, err = r.Write(ctx, ks, key, cmd)
		}
	}
	resp, _ := msg.(*pb.CompactionResponse)
	return resp, err
}

// mayBeBehind reports whether refusal is a "future revision" error in a sharded keyspace. The revision may then be
// valid, because another range of the keyspace may have reached it.
func (r *Router) mayBeBehind(ctx context.Context, ks base.KeyspaceID, refusal error) bool {
	if !txn.IsFutureRevision(refusal) {
		return false
	}
	splits, _ := r.CanSplit(ctx, ks) // after an error splits is false, and the refusal stands
	return splits
}

// BumpRevision makes all later writes of the range that holds key get revisions above the given one.
func (r *Router) BumpRevision(ctx context.Context, ks base.KeyspaceID, key []byte, revision int64) error {
	bump := txn.ReadRequest{Kind: txn.BumpRevision, Key: key, Revision: revision}
	// The revision of a transaction may be ahead of the clock.
	_, err := r.Write(ctx, ks, key, bump.Command(r.SinceCreation()+eval.CeilingAhead))
	if txn.IsFutureRevision(err) && r.anyRangeReached(ctx, ks, revision) {
		_, err = r.Write(ctx, ks, key, bump.Command(revision))
	}
	return err
}

// anyRangeReached reports whether any range of a keyspace is known to have reached a revision. For a revision that is
// ahead of the clock, this is the only way to tell whether it is real or made up by a client. It reads each range once,
// and writes nothing.
func (r *Router) anyRangeReached(ctx context.Context, ks base.KeyspaceID, revision int64) bool {
	for key := []byte{0}; len(key) > 0; {
		d, err := r.Descriptor(ctx, ks, key)
		if err != nil {
			return false
		}
		out := &pb.RangeResponse{}
		if err := r.read(ctx, ks, key, &pb.RangeRequest{Key: key, CountOnly: true}, out); err != nil {
			return false
		}
		if out.GetHeader().GetRevision() >= revision {
			return true
		}
		key = d.End
	}
	return false
}
