package maintenance

import (
	"context"
	"math"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/store"
)

// A snapshot of client data reads every keyspace at one revision, range by range and page by page (kv/snapfile).
// Versions up to that revision are the same on all replicas and do not change, so pages may come from any replica, and
// ranges may be split, merged and moved meanwhile. Only a compaction removes versions. For its own replicas, the node
// reads from a store snapshot pinned at the start, which compactions do not affect. Other nodes read their current
// state.

// StableRevision returns the newest revision of a keyspace. All writes up to it are complete, and every later write
// gets a higher revision.
func (r *Replicas) StableRevision(ctx context.Context, ks base.KeyspaceID) (int64, error) {
	if splits, err := r.CanSplit(ctx, ks); err != nil {
		return 0, err
	} else if splits {
		return r.FixKeyspace(ctx, ks)
	}
	resp, err := r.export(ctx, ks, nil /* key */, nil /* pin */, &kvpb.ExportRequest{})
	return resp.GetRevision(), err
}

// ExportPage reads a page of versions or leases of a keyspace at a revision. The position in the response is where the
// next page starts; it is nil after the last page. If the keyspace was compacted above the revision, ExportPage returns
// a *Compacted.
func (r *Replicas) ExportPage(
	ctx context.Context, ks base.KeyspaceID, pin *store.Pin, req *kvpb.ExportRequest,
) (*kvpb.ExportResponse, error) {
	key := req.After.GetKey()
	for {
		resp, err := r.export(ctx, ks, key, pin, req)
		switch {
		case status.Code(err) == codes.OutOfRange && r.knownToSplit(ctx, ks):
			if err = r.BumpRevision(ctx, ks, key, req.Revision); err != nil {
				return nil, err
			}
			continue
		case err != nil:
			return nil, err
		case resp.Compacted > req.Revision:
			return nil, &Compacted{Revision: req.Revision, Mark: resp.Compacted}
		case !resp.Exported:
			r.Learn(resp.Descriptor_) // the range was split or merged
			continue
		case resp.End:
			if next := resp.Descriptor_.GetEnd(); len(next) > 0 {
				// Continue in the next range. This position sorts before all versions of its first key.
				resp.Reached = &kvpb.VersionPosition{Key: next, Revision: math.MaxInt64}
			}
		}
		return resp, nil
	}
}

// knownToSplit is like Splits, but returns false if the answer is unknown. The caller then returns its original error.
func (r *Replicas) knownToSplit(ctx context.Context, ks base.KeyspaceID) bool {
	splits, _ := r.CanSplit(ctx, ks)
	return splits
}

// Compacted is the error of a snapshot whose revision was compacted.
type Compacted struct{ Revision, Mark int64 }

func (e *Compacted) Error() string {
	return "the keyspace was compacted during the snapshot: " +
		"repeat it on a node that has replicas of the keyspace, or keep history for longer"
}

// GRPCStatus returns Aborted, because a new snapshot can succeed.
func (e *Compacted) GRPCStatus() *status.Status { return status.New(codes.Aborted, e.Error()) }

// export requests a page from the range that holds key. It uses the pinned store if the pin has the range with the same
// bounds.
func (r *Replicas) export(
	ctx context.Context, ks base.KeyspaceID, key []byte, pin *store.Pin, req *kvpb.ExportRequest,
) (resp *kvpb.ExportResponse, err error) {
	err = r.OnLeader(ctx, ks, key, func(ctx context.Context, l router.Leader) (err error) {
		req.RangeId, req.Generation = l.Range.RangeId, l.Range.Generation
		node := r.preferLocal(l)
		if r.store.Quarantine().Has(base.RangeID(l.Range.RangeId)) {
			node = l.Node
		} else if pin != nil {
			resp, err = pin.Export(base.RangeID(l.Range.RangeId), req, r.exports.pace(ctx))
			if err == nil && resp.Exported {
				return nil
			}
		}
		resp, err = nodepb.NewReplicasClient(r.Conn(node)).Export(ctx, req)
		return err
	})
	return resp, err
}
