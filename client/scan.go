package client

import (
	"bytes"
	"context"
	"errors"
	"io"
	"iter"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// Scan iterates over the keys of a span in order, as of one revision. The span may cover several ranges, which may
// split, merge or move during the scan. Scan reads each range as a stream from its leader, and buffers about 1 MiB. If
// a stream breaks, Scan resumes after the last key.
//
//	for kv, err := range c.Scan(ctx, client.ScanOptions{Span: client.Prefix("shards/")}) {
//		if err != nil {
//			return err
//		}
//		…
//	}
//
// An error ends the iteration. If the revision is compacted during the scan, the error is ErrCompacted.
func (k KV) Scan(ctx context.Context, o ScanOptions) iter.Seq2[KeyValue, error] {
	return func(yield func(KeyValue, error) bool) {
		s := &scan{kv: k, options: o, yield: yield}
		s.next, s.end = o.wire()
		if err := s.run(ctx); err != nil && !errors.Is(err, errStopped) {
			yield(KeyValue{}, err)
		}
	}
}

// ScanOptions selects what Scan reads.
type ScanOptions struct {
	Span
	Revision int64 // revision to read at; 0: the current one when the scan starts
	KeysOnly bool
}

// errStopped ends an iteration that the caller stopped.
var errStopped = errors.New("iteration stopped by the caller")

type scan struct {
	kv        KV
	options   ScanOptions
	next, end []byte // remaining span, in wire encoding
	yield     func(KeyValue, error) bool
}

func (s *scan) run(ctx context.Context) error {
	if s.options.Revision == 0 {
		if err := s.chooseRevision(ctx); err != nil {
			return err
		}
	}
	for {
		stop, err := s.streamEnd(ctx)
		if err != nil {
			return err
		}
		if err := s.kv.client.retry(ctx, func(t *retryState) error { return s.stream(ctx, stop, t) }); err != nil {
			return err
		}
		if bytes.Equal(stop, s.end) {
			return nil
		}
		s.next = stop
	}
}

// chooseRevision chooses the revision to read at. An empty transaction with a comparison over the span returns a
// revision that is valid for all its ranges. That is cheap, because the comparison already fails at the first key. If
// the span has too many ranges for a transaction, chooseRevision counts the keys instead.
func (s *scan) chooseRevision(ctx context.Context) error {
	all := &pb.Compare{
		Key:         s.next,
		RangeEnd:    s.end,
		Target:      pb.Compare_CREATE,
		Result:      pb.Compare_LESS,
		TargetUnion: &pb.Compare_CreateRevision{},
	}
	r, err := s.kv.Txn(ctx, Txn{If: []*pb.Compare{all}})
	var several *base.SeveralRanges
	switch {
	case err == nil:
		s.options.Revision = r.Revision
	case errors.As(err, &several), status.Code(err) == codes.InvalidArgument:
		_, s.options.Revision, err = s.kv.Count(ctx, s.options.Span)
	}
	return err
}

// streamEnd returns the end of the next stream: the end of the first remaining range, according to the cache. One node
// could stream the whole span, but it would have to relay the data of ranges that other nodes lead.
func (s *scan) streamEnd(ctx context.Context) ([]byte, error) {
	d := s.kv.client.routes.find(s.kv.keyspace, s.next).Range
	if d == nil { // a read updates the cache
		if _, err := s.kv.get(ctx, &pb.RangeRequest{Key: s.next, CountOnly: true}); err != nil {
			return nil, err
		}
		d = s.kv.client.routes.find(s.kv.keyspace, s.next).Range
	}
	if d == nil || len(d.End) == 0 || !isKeyspaceEnd(s.end) && bytes.Compare(s.end, d.End) <= 0 {
		return s.end, nil
	}
	assert.Debug(bytes.Compare(d.End, s.next) > 0, "a scan does not advance")
	return d.End, nil
}

func isKeyspaceEnd(end []byte) bool { return len(end) == 1 && end[0] == 0 }

// stream yields the keys up to stop. s.next is always the key after the last one yielded, where a retry resumes.
func (s *scan) stream(ctx context.Context, stop []byte, t *retryState) error {
	if !isKeyspaceEnd(stop) && bytes.Compare(s.next, stop) >= 0 {
		return nil // the stream broke after the last key
	}
	c := s.kv.client
	loc := c.routes.find(s.kv.keyspace, s.next)
	n, err := c.pickConn(ctx, loc, t.lastAddr)
	if err != nil {
		return err
	}
	defer c.conns.release(n)
	t.lastAddr = n.addr
	ctx, cancel := context.WithCancel(ctx) // closes the stream if the caller stops early
	defer cancel()
	req := &pb.RangeRequest{Key: s.next, RangeEnd: stop, Revision: s.options.Revision, KeysOnly: s.options.KeysOnly}
	ctx = metadata.AppendToOutgoingContext(ctx, base.KeyspaceHeader, s.kv.keyspace, base.RouteHeader, loc.hint())
	in, err := pb.NewKVClient(n.grpcConn).RangeStream(ctx, req)
	if err == nil {
		c.stats.sent.Add(1)
		err = s.receive(in)
	}
	if errors.Is(err, errStopped) {
		return err
	}
	if err == nil {
		reported := c.updateRoutes(s.kv.keyspace, loc, in.Trailer())
		if n.addr == loc.Addr && (reported == nil || reported.Leads) {
			c.stats.direct.Add(1)
		}
		return nil
	}
	err = outcome(err, true /* sent */, reads)
	c.invalidate(s.kv.keyspace, loc, n, err)
	return err
}

func (s *scan) receive(in grpc.ServerStreamingClient[pb.RangeStreamResponse]) error {
	for {
		m, err := in.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		for _, kv := range m.GetRangeResponse().GetKvs() {
			s.next = append(bytes.Clone(kv.Key), 0)
			if !s.yield(keyValue(kv), nil) {
				return errStopped
			}
		}
	}
}
