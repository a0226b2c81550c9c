package store

import (
	"context"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/raftgroup/support"
	"github.com/cairndb/cairn/transport"
)

// sentFrames is a transport that records the support frames.
type sentFrames struct {
	frames map[base.NodeID][]*kvpb.SupportFrame
}

func (s *sentFrames) Send(to base.NodeID, c transport.Class, frame []byte) error {
	if c == transport.Support {
		f := &kvpb.SupportFrame{}
		if err := proto.Unmarshal(frame, f); err != nil {
			return err
		}
		s.frames[to] = append(s.frames[to], f)
	}
	return nil
}

func (s *sentFrames) OpenStream(context.Context, base.NodeID, transport.StreamKind) (transport.Stream, error) {
	return nil, transport.ErrUnreachable
}
func (s *sentFrames) Peers() []transport.PeerStatus { return nil }
func (s *sentFrames) Close()                        {}

// supportStore returns the store of n1, which the test steps, with its clock. It shares a range with n2 and n3, and
// lends leases to the agents of the given shard groups.
func supportStore(t testing.TB, groups ...string) (s *Store, h *Stepped, sent *sentFrames, now *base.Instant) {
	t.Helper()
	now = new(base.Instant(time.Hour))
	s, err := New(Config{
		Engine:      engine.NewMem(),
		Node:        1,
		Incarnation: 7,
		Seed:        1,
		Loops:       1,
		Clock:       func() base.Instant { return *now },
	})
	must(t, err)
	for _, group := range groups {
		s.NewLender(group)
	}
	sent = &sentFrames{frames: map[base.NodeID][]*kvpb.SupportFrame{}}
	h, err = s.StartStepped(sent)
	must(t, err)
	t.Cleanup(h.Stop)
	d := &metapb.RangeDescriptor{RangeId: 9}
	for n := uint64(1); n <= 3; n++ {
		d.Replicas = append(d.Replicas, &metapb.Replica{ReplicaId: n, NodeId: n})
	}
	s.onStateChange(&raftgroup.StateChange{Range: 9, Descriptor: d})
	return s, h, sent, now
}

func supportFrame(t testing.TB, f *kvpb.SupportFrame) []byte { return encode(t, f) }

func TestSupportBetweenNodes(t *testing.T) {
	s, h, sent, now := supportStore(t)
	h.Support()
	if len(sent.frames[2]) != 1 || len(sent.frames[3]) != 1 {
		t.Fatalf("got requests %v, want one to n2 and one to n3", sent.frames)
	}
	q := sent.frames[2][0].Request
	if q.Incarnation != 7 || time.Duration(q.DurationNanos) != support.SupportIdleDuration { // n1 leads no range
		t.Errorf("got request %v, want one of incarnation 7 for %s", q, support.SupportIdleDuration)
	}
	answer := &kvpb.SupportAnswer{Incarnation: 7, Seq: q.Seq, TokenIncarnation: 4, TokenEpoch: 2}
	must(t, s.HandleSupport(2, supportFrame(t, &kvpb.SupportFrame{Answer: answer})))
	if st := s.Supports(); len(st) != 2 || st[0].Node != 2 ||
		st[0].Left != support.SupportIdleDuration*9/10 || st[1].Left > 0 {
		t.Errorf("support after the response of n2: got %+v, want that of n2", st)
	}
	must(t, s.HandleSupport(3, supportFrame(t, &kvpb.SupportFrame{
		Request: &kvpb.SupportRequest{Incarnation: 5, Seq: 9, DurationNanos: uint64(support.SupportDuration)},
	})))
	if a := sent.frames[3][1].Answer; a.GetSeq() != 9 || a.GetIncarnation() != 5 ||
		a.GetTokenIncarnation() != 7 || a.GetTokenEpoch() != 1 {
		t.Errorf("got response %v, want one to request 9 with the token (7, 1)", a)
	}
	if st := s.Supports(); !st[1].Promised || st[0].Promised {
		t.Errorf("promises: got %+v, want one to n3", st)
	}
	if entries := s.SupportEntries(); len(entries) != 1 || entries[0].Node != 3 {
		t.Errorf("got the entries %v, want none for the new peer n2, which has not asked yet", entries)
	}
	// Both nodes become silent.
	*now = now.Add(time.Second)
	h.Support()
	if entries := s.SupportEntries(); len(entries) != 2 {
		t.Errorf("after a second: got the entries %v, want both silent peers", entries)
	}
	if st := s.Supports(); st[0].Left > 0 || st[1].Promised || s.SupportsLost() != 1 {
		t.Errorf("after a second: got %+v, %d lost; want no support and no promise, 1 lost", st, s.SupportsLost())
	}
}

// Calls to a silent peer fail at once, so a peer must not count as silent before it has had the time to answer.
func TestNewPeerIsNotSilent(t *testing.T) {
	s, h, _, now := supportStore(t)
	isSilent := func(node base.NodeID) bool {
		answers, known := s.Answers(node)
		return known && !answers
	}
	h.Support()
	*now = now.Add(support.SupportDuration)
	d := &metapb.RangeDescriptor{RangeId: 10}
	for _, n := range []uint64{1, 2, 4} {
		d.Replicas = append(d.Replicas, &metapb.Replica{ReplicaId: n, NodeId: n})
	}
	s.onStateChange(&raftgroup.StateChange{Range: 10, Descriptor: d})
	h.Support()
	if !isSilent(2) {
		t.Error("n2 has left a request unanswered for too long, and then got another range: want it to be silent")
	}
	if isSilent(4) {
		t.Error("n4 was asked just now for the first time: want it not to be silent")
	}
	*now = now.Add(support.SupportDuration)
	if !isSilent(4) {
		t.Error("n4 has left its first request unanswered for too long: want it to be silent")
	}
}

// A request for support ends the promises to the node's previous process, whose agent may still serve under them.
func TestRestartedNodeWaitsForItsOldLoans(t *testing.T) {
	s, h, sent, now := supportStore(t, "db")
	loansEnd := now.Add(leadership.MaxLoan)
	if got := s.LentUntil(9); got != loansEnd {
		t.Errorf("got a lease that is lent for %s after the restart, want %s", got.Sub(*now), leadership.MaxLoan)
	}
	for ; *now < loansEnd; *now = now.Add(leadership.MaxLoan / 10) {
		h.Support()
		if len(sent.frames) > 0 {
			t.Fatalf("got requests %v while old loans last for %s, want none", sent.frames, loansEnd.Sub(*now))
		}
		for _, y := range h.TakeSyncs() {
			must(t, h.CompleteSync(y))
		}
	}
	h.Support()
	if len(sent.frames[2]) != 1 || len(sent.frames[3]) != 1 {
		t.Errorf("got requests %v after the old loans have ended, want one to n2 and one to n3", sent.frames)
	}
}

func TestNodeWithStalledDiskRequestsNoSupport(t *testing.T) {
	_, h, sent, now := supportStore(t)
	for range 10 {
		*now = now.Add(400 * time.Millisecond)
		h.Support()
	}
	stuck := len(sent.frames[2])
	if stuck > 3 {
		t.Errorf("stalled disk: got %d requests in 4 s, want at most 3", stuck)
	}
	for range 2 { // the delayed write shows how slow the disk was; the next one shows that it has recovered
		for _, y := range h.TakeSyncs() {
			must(t, h.CompleteSync(y))
		}
		*now = now.Add(100 * time.Millisecond)
		h.Support()
	}
	if len(sent.frames[2]) == stuck {
		t.Error("recovered disk: got no request")
	}
}

// The probes of the disk write to the engine, so they succeed while only the file of the log hangs.
func TestOneHungSyncIsStalledDisk(t *testing.T) {
	s, h, _, now := supportStore(t)
	stalledAfter := func(d time.Duration) bool {
		for end := now.Add(d); *now < end; *now = now.Add(100 * time.Millisecond) {
			h.Support()
			for _, y := range h.TakeSyncs() {
				must(t, h.CompleteSync(y))
			}
		}
		return s.DiskStalled()
	}
	s.workers[0].syncer.waitingSince.Store(int64(*now))
	slow, hung := stalledAfter(hungSyncTimeout), stalledAfter(2*time.Second)
	s.workers[0].syncer.waitingSince.Store(0)
	if ended := stalledAfter(time.Second); slow || !hung || ended {
		t.Errorf("stalled when slow, hung, and done: got %t %t %t, want false true false", slow, hung, ended)
	}
}

func TestInvalidSupportFramesAreRefused(t *testing.T) {
	s, h, sent, _ := supportStore(t)
	h.Support()
	must(t, s.HandleSupport(2, supportFrame(t, &kvpb.SupportFrame{
		Request: &kvpb.SupportRequest{Incarnation: 5, Seq: 1, DurationNanos: 1e6},
	})))
	answered := len(sent.frames[2])
	for name, raw := range map[string][]byte{
		"malformed": []byte("\xff\xff"),
		"an older incarnation": supportFrame(t, &kvpb.SupportFrame{
			Request: &kvpb.SupportRequest{Incarnation: 4, Seq: 2, DurationNanos: 1e6},
		}),
		"no incarnation": supportFrame(t, &kvpb.SupportFrame{
			Request: &kvpb.SupportRequest{Seq: 2, DurationNanos: 1e6},
		}),
		"too long a duration": supportFrame(t, &kvpb.SupportFrame{
			Request: &kvpb.SupportRequest{Incarnation: 5, Seq: 2, DurationNanos: 1 << 62},
		}),
		"no duration": supportFrame(t, &kvpb.SupportFrame{
			Request: &kvpb.SupportRequest{Incarnation: 5, Seq: 2},
		}),
	} {
		if err := s.HandleSupport(2, raw); err == nil {
			t.Errorf("%s: got no error", name)
		}
	}
	if len(sent.frames[2]) != answered {
		t.Errorf("got %d responses to invalid requests, want none", len(sent.frames[2])-answered)
	}
	// Unrequested responses, and those to an earlier process of this node, have no effect.
	for _, a := range []*kvpb.SupportAnswer{
		{Incarnation: 7, Seq: 999, TokenIncarnation: 4, TokenEpoch: 2},
		{Incarnation: 6, Seq: sent.frames[3][0].Request.Seq, TokenIncarnation: 4, TokenEpoch: 2},
	} {
		must(t, s.HandleSupport(3, supportFrame(t, &kvpb.SupportFrame{Answer: a})))
	}
	if st := s.Supports(); st[1].Left > 0 {
		t.Errorf("support after such responses: got %+v, want none", st)
	}
}

// Whatever bytes arrive, no promise exceeds the maximum duration.
func FuzzSupportFrame(f *testing.F) {
	f.Add(supportFrame(f, &kvpb.SupportFrame{
		Request: &kvpb.SupportRequest{Incarnation: 5, Seq: 1, DurationNanos: 1e6},
	}))
	f.Add(supportFrame(f, &kvpb.SupportFrame{
		Answer: &kvpb.SupportAnswer{Incarnation: 7, Seq: 1, TokenIncarnation: 4, TokenEpoch: 2},
	}))
	f.Fuzz(func(t *testing.T, raw []byte) {
		s, h, _, now := supportStore(t)
		h.Support()
		_ = s.HandleSupport(2, raw) // may fail
		*now = now.Add(support.SupportMaxDuration + 1)
		h.Support()
		for _, st := range s.Supports() {
			if st.Promised || st.Left > 0 {
				t.Fatalf("after the maximum duration: got %+v, want no promise and no support", st)
			}
		}
	})
}
