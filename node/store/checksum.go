package store

import (
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
)

// Checksum hashes a page of the versions in the local replica. To compare replicas, call ReadIndex first. pace is a
// rate limiter, which is called before each chunk is read. If req.Revision is 0, Checksum hashes nothing, and returns
// only the range's descriptor and revisions.
func (s *Store) Checksum(
	id base.RangeID, req *kvpb.ChecksumRequest, pace func(bytes int) error,
) (*kvpb.ChecksumResponse, error) {
	snap := s.eng.NewSnapshot()
	defer snap.Close()
	if !s.Has(id) { // checked after the engine snapshot is taken, so that a concurrent removal is noticed
		return nil, &base.RangeMoved{Range: id}
	}
	v, err := apply.ReadView(snap, id)
	if err != nil {
		return nil, err
	}
	resp := &kvpb.ChecksumResponse{
		Descriptor_: v.Descriptor, Revision: int64(v.Counters.Revision), Compacted: int64(v.Counters.Compacted),
	}
	resp.Unconfirmed, err = isUnconfirmed(snap, id)
	if err != nil {
		return nil, err
	}
	switch {
	case req.Revision == 0 || req.Generation != v.Descriptor.Generation || req.Compacted < resp.Compacted:
		return resp, nil
	case req.Revision < req.Compacted:
		return nil, status.Errorf(codes.InvalidArgument, "revision %d lies below the compaction at %d",
			req.Revision, req.Compacted)
	case resp.Revision < req.Revision:
		return nil, status.Errorf(codes.OutOfRange, "the range is at revision %d here, and not yet at %d",
			resp.Revision, req.Revision)
	}
	page := apply.Page{
		Revision: base.Revision(req.Revision), Compacted: base.Revision(req.Compacted), State: req.State,
		After: position(req.After), Until: position(req.Until), Bytes: ChecksumPageBytes, Bulk: v.Bulk,
	}
	if req.Limit > 0 {
		page.Bytes = int(min(req.Limit, ChecksumPageBytes))
	}
	h, err := apply.HashVersions(snap, v.Descriptor, page, pace)
	if errors.Is(err, apply.ErrState) {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	if err != nil {
		return nil, err
	}
	resp.Hashed, resp.End, resp.State, resp.Sum = true, h.End, h.State, h.Sum
	resp.Versions, resp.Bytes = uint64(h.Versions), uint64(h.Bytes)
	if !h.End {
		resp.Reached = &kvpb.VersionPosition{Key: h.Reached.Key, Revision: int64(h.Reached.Revision)}
	}
	return resp, nil
}

func position(p *kvpb.VersionPosition) *apply.Position {
	if p == nil {
		return nil
	}
	return &apply.Position{Key: p.Key, Revision: base.Revision(p.Revision)}
}
