package linearizability

import (
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/linearizability/historypb"
)

func drawVersion(t *rapid.T, key string) *mvccpb.KeyValue {
	return &mvccpb.KeyValue{
		Key:            []byte(key),
		Value:          drawBytes(t),
		ModRevision:    rapid.Int64Range(1, 1<<62).Draw(t, "mod"),
		CreateRevision: rapid.Int64Range(0, 1<<62).Draw(t, "create"),
		Version:        rapid.Int64().Draw(t, "version"),
		Lease:          rapid.SampledFrom([]int64{0, 0, 7, -1 << 63}).Draw(t, "lease"),
	}
}

func versionOf(kv *mvccpb.KeyValue) KeyVersion {
	return KeyVersion{
		Revision: kv.ModRevision,
		Create:   kv.CreateRevision,
		Version:  kv.Version,
		Lease:    kv.Lease,
		Value:    string(kv.Value),
	}
}

// DecodeWatchLog returns the messages that were recorded.
func TestWatchRecorderRoundTrip(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		f := NewWatchRecorder(0)
		var want []WatchMessage
		for range rapid.IntRange(0, 12).Draw(t, "messages") {
			m := WatchMessage{
				Kind:     WatchMessageKind(rapid.IntRange(int(Created), int(Compacted)).Draw(t, "kind")),
				At:       time.Duration(rapid.Int64Range(0, 1<<40).Draw(t, "at")) * time.Microsecond,
				Revision: rapid.Int64Range(0, 1<<62).Draw(t, "revision"),
			}
			switch m.Kind {
			case Created:
				f.Created(m.At, m.Revision)
			case Progress:
				f.Progress(m.At, m.Revision)
			case Compacted:
				f.Compacted(m.At, m.Revision, "gone")
			default:
				m.Fragment, m.Events = rapid.Bool().Draw(t, "fragment"), []WatchEvent{}
				var events []*mvccpb.Event
				for range rapid.IntRange(0, 4).Draw(t, "events") {
					e := &mvccpb.Event{Kv: drawVersion(t, rapid.StringN(0, 3, 3).Draw(t, "key"))}
					want := WatchEvent{Key: string(e.Kv.Key), KeyVersion: versionOf(e.Kv)}
					if rapid.Bool().Draw(t, "delete") {
						e.Type, want.Deleted = mvccpb.Event_DELETE, true
					}
					if rapid.Bool().Draw(t, "prev") {
						e.PrevKv = drawVersion(t, want.Key)
						prev := versionOf(e.PrevKv)
						want.Prev = &prev
					}
					events, m.Events = append(events, e), append(m.Events, want)
				}
				f.Events(m.At, m.Revision, events, m.Fragment)
			}
			want = append(want, m)
		}
		raw, err := proto.Marshal(f.Response())
		if err != nil {
			t.Fatal(err)
		}
		resp := &historypb.WatchResponse{}
		if err := proto.Unmarshal(raw, resp); err != nil {
			t.Fatal(err)
		}
		got, err := DecodeWatchLog(resp)
		if err != nil || len(got) != len(want) {
			t.Fatalf("got %d messages, want %d: %v", len(got), len(want), err)
		}
		for i := range got {
			if got[i].String() != want[i].String() ||
				fmt.Sprintf("%#v", flat(got[i])) != fmt.Sprintf("%#v", flat(want[i])) {
				t.Fatalf("message %d: %v, want %v", i, got[i], want[i])
			}
		}
	})
}

// flat replaces pointers by their values, so that messages can be compared as text.
func flat(m WatchMessage) (out []any) {
	out = append(out, m.Kind, m.At, m.Revision, m.Fragment)
	for _, e := range m.Events {
		out = append(out, e.Key, e.Deleted, e.KeyVersion)
		if e.Prev != nil {
			out = append(out, *e.Prev)
		}
	}
	return out
}

// Next is the revision at which a watch must resume. Reached is true only at the end of a revision.
func TestWatchRecorderNextAndReached(t *testing.T) {
	event := func(rev int64) []*mvccpb.Event {
		return []*mvccpb.Event{{Kv: &mvccpb.KeyValue{Key: []byte("a"), ModRevision: rev}}}
	}
	f := NewWatchRecorder(0)
	if f.Next() != 0 {
		t.Errorf("Next before Created = %d, want 0", f.Next())
	}
	f.Created(0, 7)
	if f.Next() != 8 {
		t.Errorf("Next of a watch created at 7 = %d, want 8", f.Next())
	}
	f.Events(0, 9, event(9), true)
	if until := (&historypb.WatchRequest{UntilEvents: 1}); f.Next() != 9 || f.IsDone(until) {
		t.Errorf("after a fragment of 9: Next = %d, Reached = %t, want 9, false", f.Next(), f.IsDone(until))
	}
	f.Events(0, 9, event(9), false)
	if until := (&historypb.WatchRequest{UntilRevision: 9}); f.Next() != 10 || !f.IsDone(until) {
		t.Errorf("after 9: Next = %d, Reached = %t, want 10, true", f.Next(), f.IsDone(until))
	}
	f.Progress(0, 20)
	if f.Next() != 21 || f.Received() != 2 || f.IsDone(&historypb.WatchRequest{UntilRevision: 21}) {
		t.Errorf("after progress at 20: Next = %d, Received = %d, want 21, 2", f.Next(), f.Received())
	}
}

// Invalid input must return an error and not panic.
func FuzzFollowMessages(f *testing.F) {
	w := NewWatchRecorder(3)
	w.Created(5, 3)
	w.Events(9, 4, []*mvccpb.Event{
		{
			Kv:     &mvccpb.KeyValue{Key: []byte("a"), ModRevision: 4},
			PrevKv: &mvccpb.KeyValue{Key: []byte("a"), ModRevision: 2},
		},
	}, false)
	f.Add(w.Response().Log)
	f.Fuzz(func(t *testing.T, log []byte) {
		msgs, err := DecodeWatchLog(&historypb.WatchResponse{Keys: [][]byte{[]byte("a")}, Log: log})
		if (err != nil) != (msgs == nil) && len(log) > 0 {
			t.Fatalf("got %d messages and error %v, want one of them", len(msgs), err)
		}
	})
}
