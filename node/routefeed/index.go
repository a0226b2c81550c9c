package routefeed

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"slices"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
)

// This file reads a group's entries in the index. An ordinary watch reads from one replica, and needs seconds to notice
// that the replica is cut off, or that its disk has stalled. That happens just when shards fail over. So a feed polls
// all voters, and takes each revision from the first one that has it. The answers also prove that the node is in
// contact.

// indexPart is the share of one range of the index in a group's entries. Most groups have a single part.
type indexPart struct {
	desc       *metapb.RangeDescriptor
	start, end []byte
}

// snapshot is all entries of a group.
type snapshot struct {
	parts      []indexPart
	revisions  []int64 // by part
	source     uint64  // see cursor
	recoveries uint64  // the highest count of any part
	entries    map[string]*entry
}

// errIndexChanged means that the entries must be read again.
var errIndexChanged = errors.New("a range of the index was changed or compacted")

// readSnapshot reads the entries of a group, linearizably. It reads the parts in key order. A merge writes its result
// before it deletes the entry to the left, so the snapshot has at least one of the two.
func readSnapshot(ctx context.Context, cfg *Config, group *metapb.KeyspaceRecord) (*snapshot, error) {
	ks := base.KeyspaceID(group.KeyspaceId)
	s, source := &snapshot{entries: map[string]*entry{}}, fnv.New64a()
	_, _ = fmt.Fprintln(source, cfg.ClusterID, group.KeyspaceId, group.CreatedUnixMicros) // never fails
	for start, end := route.IndexSpan(ks, nil); start != nil; {
		d, err := read(ctx, func(ctx context.Context) (*metapb.RangeDescriptor, error) {
			return cfg.Router.Descriptor(ctx, base.KeyspaceMeta, start)
		})
		if err != nil {
			return nil, err
		}
		part := indexPart{desc: d, start: start, end: end}
		start = nil
		if len(d.End) > 0 && desc.EndAfter(end, d.End) {
			part.end, start = d.End, d.End
		}
		if err := s.readPart(ctx, cfg.Router, part); err != nil {
			return nil, err
		}
		_, _ = fmt.Fprintln(source, d.RangeId, d.Recovery, part.end)
		s.recoveries = max(s.recoveries, d.Recovery)
	}
	s.source = source.Sum64()
	return s, nil
}

func (s *snapshot) readPart(ctx context.Context, r Router, part indexPart) error {
	req := &pb.RangeRequest{Key: part.start, RangeEnd: part.end}
	for req.Key != nil {
		var next []byte
		page, err := read(ctx, func(ctx context.Context) (page *pb.RangeResponse, err error) {
			page, next, err = r.Page(ctx, base.KeyspaceMeta, req)
			return page, err
		})
		if err != nil {
			return err
		}
		for _, kv := range page.Kvs {
			s.entries[string(kv.Key)], err = decodeEntry(kv)
			if err != nil {
				return err
			}
		}
		if req.Revision == 0 {
			req.Revision = page.Header.Revision
		}
		req.Key = next
	}
	s.parts, s.revisions = append(s.parts, part), append(s.revisions, req.Revision)
	return nil
}

func decodeEntry(kv *mvccpb.KeyValue) (*entry, error) {
	d, err := desc.Decode(kv.GetValue())
	if err != nil {
		return nil, &base.Corruption{Where: fmt.Sprintf("index entry %x", kv.GetKey()), Cause: err}
	}
	return newEntry(d, kv.ModRevision), nil
}

// read calls attempt, and calls it again if it takes too long. The router alone would wait 2 s for a silent node with
// which this one shares no range.
func read[T any](ctx context.Context, attempt func(context.Context) (T, error)) (T, error) {
	for timeout := readTimeouts.Min; ; timeout = readTimeouts.Next(timeout) {
		limited, cancel := context.WithTimeout(ctx, timeout)
		result, err := attempt(limited)
		timedOut := limited.Err() != nil && ctx.Err() == nil
		cancel()
		if err == nil || !timedOut || timeout == readTimeouts.Max {
			return result, err
		}
	}
}

// polledPart is a part whose voters are being polled.
type polledPart struct {
	indexPart
	number int
	next   atomic.Int64 // the first revision that the table lacks

	// Only the goroutine that calls accept uses these fields.
	answered    map[base.NodeID]bool // since contactedAt
	contactedAt time.Time            // when a majority had last answered
}

// answer is the result of one poll.
type answer struct {
	part *polledPart
	node base.NodeID
	page *kvpb.ChangesResponse
	err  error
}

// poll sends the answers of one replica until ctx ends.
func (p *polledPart) poll(ctx context.Context, r Router, node base.NodeID, answers chan<- answer) {
	for from := int64(0); ; {
		from = max(from, p.next.Load())
		page, err := r.ChangesAt(ctx, node, base.RangeID(p.desc.RangeId), &kvpb.ChangesRequest{
			KeyspaceId: uint64(base.KeyspaceMeta),
			Start:      p.start,
			End:        p.end,
			From:       from,
			WaitMicros: uint64(pollWait.Microseconds()),
		})
		select {
		case answers <- answer{p, node, page, err}:
		case <-ctx.Done():
			return
		}
		if err == nil && p.isCoveredBy(page) {
			from = max(from, page.Next)
		} else if !pause(ctx, base.ReconcileInterval) {
			return
		}
	}
}

// isCoveredBy reports whether a page is about all keys of the part. That of a replica that has yet to apply a merge is
// not.
func (p *polledPart) isCoveredBy(page *kvpb.ChangesResponse) bool {
	return bytes.Equal(page.End, p.end)
}

// accept returns the changes in an answer that the table lacks, by index key. A nil entry is a deletion. The table is
// complete below p.next once it has applied them.
func (p *polledPart) accept(a answer) (map[string]*entry, error) {
	if a.err != nil {
		isSuccessor := func(d *metapb.RangeDescriptor) bool {
			return d.Generation > p.desc.Generation && desc.Contains(d, base.KeyspaceMeta, p.start)
		}
		moved, ok := errors.AsType[*base.RangeMoved](a.err)
		if ok && slices.ContainsFunc(moved.Descriptors, isSuccessor) {
			return nil, errIndexChanged
		}
		return nil, nil // the other voters make up for this one
	}
	next := p.next.Load()
	if a.page.Generation > p.desc.Generation || a.page.Compacted > next {
		return nil, errIndexChanged
	}
	p.answered[a.node] = true
	if desc.HasQuorum(p.desc, func(n base.NodeID) bool { return p.answered[n] }) {
		p.contactedAt = time.Now()
		clear(p.answered)
	}
	if a.page.Next <= next || !p.isCoveredBy(a.page) {
		return nil, nil
	}
	changes, err := decodeEvents(a.page.Events, next)
	p.next.Store(a.page.Next)
	return changes, err
}

// decodeEvents returns the last change of each key, and skips the events below a revision.
func decodeEvents(events [][]byte, from int64) (changes map[string]*entry, err error) {
	changes = map[string]*entry{}
	for _, raw := range events {
		event := &mvccpb.Event{}
		if err := proto.Unmarshal(raw, event); err != nil {
			return nil, err
		}
		key := string(event.Kv.GetKey())
		switch {
		case event.Kv.GetModRevision() < from:
		case event.Type == mvccpb.Event_DELETE:
			changes[key] = nil
		default:
			changes[key], err = decodeEntry(event.Kv)
			if err != nil {
				return nil, err
			}
		}
	}
	return changes, nil
}

// pause waits, and reports whether ctx is still alive.
func pause(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}
