package txn

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup"
)

// TestReadStories runs the dialogues in testdata: the requests of a read, which are numbered, and their responses. The
// commands are:
//
//	known               the ranges known to the reader, one per line: ID START END, "-" for no bound
//	read KEY END [revision=N] [limit=N]
//	1 grant ID START END REVISION [locked] response to request 1; output follows once all requests are answered
//	1 ok                                   success of a bump or pause
//	1 kvs REVISION a b c                   keys of a part
//	1 several | moved | compacted | future | throttled | ambiguous
//	abandon
func TestReadStories(t *testing.T) {
	datadriven.Walk(t, "testdata/reads", func(t *testing.T, path string) {
		s := &readStory{t: t}
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string { return s.do(d) })
	})
}

type readStory struct {
	t          *testing.T
	known      []*metapb.RangeDescriptor
	reader     *Read
	requests   map[int]ReadRequest
	lastNumber int
}

const space = base.KeyspaceID(100)

func keyOf(s string) []byte {
	if s == "-" {
		return nil
	}
	return []byte(s)
}

func text(k []byte) string {
	if len(k) == 0 {
		return "-"
	}
	return strings.ReplaceAll(string(k), "\x00", "∞")
}

func (s *readStory) number(w string) int64 {
	n, err := strconv.ParseInt(w, 10, 64)
	if err != nil {
		s.t.Fatal(err)
	}
	return n
}

func (s *readStory) rangeOf(f []string) *metapb.RangeDescriptor {
	return &metapb.RangeDescriptor{
		RangeId:    uint64(s.number(f[0])),
		KeyspaceId: uint64(space),
		Start:      keyOf(f[1]),
		End:        keyOf(f[2]),
		Generation: 1,
	}
}

func (s *readStory) find(key []byte) *metapb.RangeDescriptor {
	for _, d := range s.known {
		if bytes.Compare(d.Start, key) <= 0 && (len(d.End) == 0 || bytes.Compare(key, d.End) < 0) {
			return d
		}
	}
	return nil
}

func (s *readStory) do(d *datadriven.TestData) string {
	switch d.Cmd {
	case "known":
		s.known = nil
		for line := range strings.Lines(d.Input) {
			s.known = append(s.known, s.rangeOf(strings.Fields(line)))
		}
		return ""
	case "read":
		req := &pb.RangeRequest{
			Key:      []byte(d.CmdArgs[0].Key),
			RangeEnd: []byte(strings.ReplaceAll(d.CmdArgs[1].Key, "∞", "\x00")),
		}
		if d.HasArg("revision") {
			d.ScanArgs(s.t, "revision", &req.Revision)
		}
		if d.HasArg("limit") {
			d.ScanArgs(s.t, "limit", &req.Limit)
		}
		s.reader, s.requests, s.lastNumber = NewRead(space, req, raftgroup.BarrierID{
			Began: 1,
			Node:  1,
			Seq:   1,
		}), map[int]ReadRequest{}, 0
	case "abandon":
		return s.show(s.reader.Abandon())
	case "answers":
		for line := range strings.Lines(d.Input) {
			s.answer(strings.Fields(line))
		}
	}
	return s.show(s.reader.Next(s.find))
}

func (s *readStory) answer(f []string) {
	n := int(s.number(f[0]))
	a, ok := s.requests[n]
	if !ok {
		s.t.Fatalf("no open request %d", n)
	}
	delete(s.requests, n)
	refusals := map[string]error{
		"several":   &base.SeveralRanges{},
		"compacted": rpctypes.ErrGRPCCompacted,
		"future":    rpctypes.ErrGRPCFutureRev,
		"throttled": &base.Throttled{What: "expired barrier"},
		"ambiguous": &base.Ambiguous{Cause: errors.New("no response")},
	}
	x := ReadResponse{Err: refusals[f[1]]}
	switch f[1] {
	case "grant":
		x.Grant = &BarrierGrant{
			Node:       base.NodeID(s.number(f[2])),
			Descriptor: s.rangeOf(f[2:5]),
			Revision:   s.number(f[5]),
			Locked:     slices.Contains(f, "locked"),
		}
	case "kvs":
		x.Response = &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: s.number(f[2])}, Count: int64(len(f) - 3)}
		for _, k := range f[3:] {
			if a.Request.CountOnly || a.Request.Limit > 0 && int64(len(x.Response.Kvs)) == a.Request.Limit {
				break
			}
			x.Response.Kvs = append(x.Response.Kvs, &mvccpb.KeyValue{Key: []byte(k)})
		}
	}
	s.reader.OnResponse(a, x)
}

// show prints and numbers the requests.
func (s *readStory) show(asks []ReadRequest) string {
	var b strings.Builder
	for _, a := range asks {
		if a.Kind != Release {
			s.lastNumber++
			s.requests[s.lastNumber] = a
			fmt.Fprintf(&b, "%d ", s.lastNumber)
		}
		switch a.Kind {
		case Block:
			fmt.Fprintf(&b, "block writes of the range of %s, try %d\n", text(a.Key), a.ID.Try)
		case BumpBlocked:
			cmd := a.Command(5)
			fmt.Fprintf(&b, "bump blocked %s to %d, now %d, try %d\n",
				base.RangeID(a.Grant.Descriptor.RangeId), cmd.GetBumpRevision().Revision, cmd.NowMicros, a.ID.Try)
		case Release:
			fmt.Fprintf(&b, "release %s, try %d\n", base.RangeID(a.Grant.Descriptor.RangeId), a.ID.Try)
		case BumpRevision:
			cmd := a.Command(5)
			fmt.Fprintf(&b, "bump the range of %s to %d, now %d\n",
				text(a.Key), cmd.GetBumpRevision().Revision, cmd.NowMicros)
		case ReadPart:
			fmt.Fprintf(&b, "part [%s, %s) at %d", text(a.Request.Key), text(a.Request.RangeEnd), a.Request.Revision)
			if a.Request.Limit > 0 {
				fmt.Fprintf(&b, ", %d keys", a.Request.Limit)
			}
			if a.Request.CountOnly {
				b.WriteString(", counted")
			}
			b.WriteString("\n")
		case Pause:
			fmt.Fprintf(&b, "pause %s\n", a.For)
		}
	}
	if resp, err, done := s.reader.Result(); done && err != nil {
		fmt.Fprintf(&b, "failed: %v\n", err)
	} else if done && resp != nil {
		var keys []string
		for _, kv := range resp.Kvs {
			keys = append(keys, string(kv.Key))
		}
		fmt.Fprintf(&b, "at %d: %s of %d, more: %t\n",
			resp.Header.Revision, strings.Join(keys, " "), resp.Count, resp.More)
	}
	return b.String()
}

// TestReadEndsAfterFailedTries: a read fails after a limited number of tries, returns the cause, and releases its
// barriers.
func TestReadEndsAfterFailedTries(t *testing.T) {
	known := []*metapb.RangeDescriptor{{RangeId: 1, End: []byte("m")}, {RangeId: 2, Start: []byte("m")}}
	find := func(key []byte) *metapb.RangeDescriptor { return known[min(1, bytes.Compare(key, []byte("m"))+1)] }
	r := NewRead(space, &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte{0}}, raftgroup.BarrierID{})
	barriers, freed, locks := 0, 0, 0
	for {
		for _, a := range r.Next(find) {
			switch a.Kind {
			case Block:
				barriers++
				r.OnResponse(a, ReadResponse{Grant: &BarrierGrant{Node: 1, Descriptor: find(a.Key)}})
			case BumpBlocked:
				r.OnResponse(a, ReadResponse{Err: &base.Ambiguous{Cause: errors.New("no response")}})
			case Lock:
				locks++
				r.OnResponse(a, ReadResponse{Err: &base.Ambiguous{Cause: errors.New("no response")}})
			case Release:
				freed++
			default:
				r.OnResponse(a, ReadResponse{})
			}
		}
		if _, err, done := r.Result(); done {
			var throttled *base.Throttled
			if !errors.As(err, &throttled) || locks == 0 || barriers != 2*(maxReadAttempts-locks) || freed != barriers {
				t.Fatalf("got error %v after %d locks and %d barriers, %d of them released",
					err, locks, barriers, freed)
			}
			return
		}
	}
}

// TestReadOverTooManyRangesIsRejected: a read over too many ranges is rejected, and releases its barriers.
func TestReadOverTooManyRangesIsRejected(t *testing.T) {
	var known []*metapb.RangeDescriptor
	for i := range maxReadRanges + 2 {
		known = append(known, &metapb.RangeDescriptor{
			RangeId: uint64(i),
			Start:   fmt.Appendf(nil, "%06d", i),
			End:     fmt.Appendf(nil, "%06d", i+1),
		})
	}
	find := func(key []byte) *metapb.RangeDescriptor {
		i, found := slices.BinarySearchFunc(known, key, func(d *metapb.RangeDescriptor, key []byte) int {
			return bytes.Compare(d.Start, key)
		})
		if !found {
			return nil
		}
		return known[i]
	}
	r := NewRead(space, &pb.RangeRequest{Key: known[0].Start, RangeEnd: []byte{0}}, raftgroup.BarrierID{})
	if asks := r.Next(find); len(asks) != 0 {
		t.Errorf("got %d requests, want none", len(asks))
	}
	var throttled *base.Throttled
	if _, err, done := r.Result(); !done || !errors.As(err, &throttled) {
		t.Errorf("got done %t, error %v", done, err)
	}

	// The reader knows only some of the ranges at first, so it holds barriers when it reaches the limit.
	const cached = 8000
	r = NewRead(space, &pb.RangeRequest{Key: known[0].Start, RangeEnd: []byte{0}}, raftgroup.BarrierID{})
	blocks := r.Next(func(key []byte) *metapb.RangeDescriptor {
		if bytes.Compare(key, known[cached].Start) >= 0 {
			return nil
		}
		return find(key)
	})
	for _, a := range blocks {
		r.OnResponse(a, ReadResponse{Grant: &BarrierGrant{Node: 1, Descriptor: find(a.Key)}})
	}
	asks := r.Next(find)
	if len(asks) != len(blocks) || slices.ContainsFunc(asks, func(a ReadRequest) bool { return a.Kind != Release }) {
		t.Errorf("got %d requests, want %d releases", len(asks), len(blocks))
	}
	if _, err, done := r.Result(); !done || !errors.As(err, &throttled) {
		t.Errorf("with barriers: got done %t, error %v", done, err)
	}
}

// TestReadOfOneKeyIsOneRequest: a read of a single key remains a single request.
func TestReadOfOneKeyIsOneRequest(t *testing.T) {
	find := func([]byte) *metapb.RangeDescriptor { return &metapb.RangeDescriptor{RangeId: 1, End: []byte("m")} }
	r := NewRead(space, &pb.RangeRequest{Key: []byte("a"), Revision: 3}, raftgroup.BarrierID{})
	asks := r.Next(find)
	if len(asks) != 1 || string(asks[0].Request.Key) != "a" || string(asks[0].Request.RangeEnd) != "a\x00" {
		t.Fatalf("got requests %v", asks)
	}
	r.OnResponse(asks[0], ReadResponse{
		Response: &pb.RangeResponse{
			Header: &pb.ResponseHeader{Revision: 3},
			Kvs:    []*mvccpb.KeyValue{{Key: []byte("a")}},
			Count:  1,
		},
	})
	if resp, err, done := r.Result(); !done || err != nil || len(resp.Kvs) != 1 {
		t.Errorf("got response %v, error %v, done %t", resp, err, done)
	}
}
