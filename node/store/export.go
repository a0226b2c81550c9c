package store

import (
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/snapfile"
	"github.com/cairndb/cairn/meta/apply"
)

// Pin is an engine snapshot of the store. Until it is closed, data that is later compacted or deleted stays readable
// through it, and keeps using disk space.
type Pin struct{ snap engine.Snapshot }

// Pin returns a snapshot of the current state.
func (s *Store) Pin() *Pin { return &Pin{s.eng.NewSnapshot()} }

// Close releases the snapshot.
func (p *Pin) Close() { p.snap.Close() }

// Export reads a page of versions or leases of a range from the snapshot. It returns *base.RangeMoved if the range had
// no local replica.
func (p *Pin) Export(
	id base.RangeID, req *kvpb.ExportRequest, pace func(bytes int) error,
) (*kvpb.ExportResponse, error) {
	return export(p.snap, id, req, pace)
}

// Export is like Pin.Export, for the current state. To include everything committed so far, call ReadIndex first.
func (s *Store) Export(
	id base.RangeID, req *kvpb.ExportRequest, pace func(bytes int) error,
) (*kvpb.ExportResponse, error) {
	if err := s.quarantine.check(id); err != nil {
		return nil, err
	}
	snap := s.eng.NewSnapshot()
	defer snap.Close()
	if !s.Has(id) { // checked after the engine snapshot is taken, so that a concurrent removal is noticed
		return nil, &base.RangeMoved{Range: id}
	}
	return export(snap, id, req, pace)
}

// ExportLeases reads a page of a range's leases for a backup, as eval.ReadLeases does. It omits LeaseRecord.Spans,
// which would make the page too large. The spans locate a lease's keys in other ranges, and a restored keyspace has
// only one range. It also omits the expiry, because a client may renew the lease after the backup.
func ExportLeases(r engine.Reader, id base.RangeID, from int64) (leases []*kvpb.LeaseRecord, next int64, err error) {
	leases, next, err = eval.ReadLeases(r, id, from, ArchiveLeases)
	for _, l := range leases {
		l.Spans, l.Expiry = nil, nil
	}
	return leases, next, err
}

// export reads a page of a range at the requested revision. If the revision is 0 or compacted, or the range has another
// generation, the response has only the range's descriptor, revision and compaction mark.
func export(
	snap engine.Snapshot, id base.RangeID, req *kvpb.ExportRequest, pace func(bytes int) error,
) (*kvpb.ExportResponse, error) {
	v, err := apply.ReadView(snap, id)
	if err != nil {
		return nil, err
	}
	resp := &kvpb.ExportResponse{
		Descriptor_: v.Descriptor, Revision: int64(v.Counters.Revision), Compacted: int64(v.Counters.Compacted),
	}
	switch {
	case req.Revision == 0 || req.Generation != v.Descriptor.Generation || req.Revision < resp.Compacted:
		return resp, nil
	case resp.Revision < req.Revision:
		return nil, status.Errorf(codes.OutOfRange, "the range is at revision %d here, and not yet at %d",
			resp.Revision, req.Revision)
	}
	if req.Leases {
		var next int64
		resp.Leases, next, err = ExportLeases(snap, id, int64(req.FromLease))
		resp.Exported, resp.End = true, next == 0
		if !resp.End {
			resp.Reached = req.After // a page of leases does not advance the position among the versions
		}
		return resp, err
	}
	page := apply.Page{
		Revision:  base.Revision(req.Revision),
		Compacted: v.Counters.Compacted,
		After:     position(req.After),
		Bytes:     snapfile.ArchivePageBytes,
		Bulk:      v.Bulk,
	}
	e, err := apply.ExportVersions(snap, v.Descriptor, page, pace)
	if err != nil {
		return nil, err
	}
	resp.Exported, resp.Versions, resp.Count, resp.End = true, e.Payload, uint64(e.Count), e.End
	if !e.End {
		resp.Reached = &kvpb.VersionPosition{Key: e.Reached.Key, Revision: int64(e.Reached.Revision)}
	}
	return resp, nil
}
