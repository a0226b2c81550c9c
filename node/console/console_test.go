package console

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/diagnosis"
	"github.com/cairndb/cairn/node/inspect"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/raftgroup"
)

// These tests cover what takes minutes or hours, on a simulated clock. The tests in web/test run the console on real
// nodes.

// world is a cluster of one node that has no replica of Cairn's own ranges.
type world struct {
	reads, surveys atomic.Int64
	failing        atomic.Bool  // reads fail
	draining       atomic.Bool  // the node's record says that it is draining
	suspect        atomic.Bool  // the node's record says that it is suspect
	events         atomic.Int64 // number of new events in each survey
}

func (w *world) Range(context.Context, base.KeyspaceID, *pb.RangeRequest) (*pb.RangeResponse, error) {
	w.reads.Add(1)
	if w.failing.Load() {
		return nil, context.DeadlineExceeded
	}
	return &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{}}, nil
}

func (w *world) Page(ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, []byte, error) {
	resp, err := w.Range(ctx, ks, req)
	return resp, nil, err
}

func (*world) Where(ks base.KeyspaceID, _ []byte) router.Location {
	return router.Location{Range: &metapb.RangeDescriptor{RangeId: 1, KeyspaceId: uint64(ks)}}
}

func (*world) State(base.RangeID) (raftgroup.StateChange, bool) {
	return raftgroup.StateChange{}, false
}
func (*world) SupportEntries() []*clusterpb.SupportEntry { return nil }

func (w *world) OwnRecord() *metapb.NodeRecord {
	r := &metapb.NodeRecord{NodeId: 1, State: metapb.NodeState_NODE_STATE_ACTIVE, Draining: w.draining.Load()}
	if w.suspect.Load() {
		r.State = metapb.NodeState_NODE_STATE_SUSPECT
	}
	return r
}

func (w *world) Nodes() []*metapb.NodeRecord { return []*metapb.NodeRecord{w.OwnRecord()} }
func (*world) WantAllHealth(time.Duration)   {}

func (*world) Health() ([]*metapb.NodeHealth, base.NodeID, time.Duration) { return nil, 1, 0 }

func (w *world) NodeStatus(context.Context, *clusterpb.NodeStatusRequest) (*clusterpb.NodeStatusResponse, error) {
	w.surveys.Add(1)
	events := &clusterpb.ListEventsResponse{Next: map[uint64]uint64{1: uint64(w.events.Load())}}
	for i := range w.events.Load() {
		events.Events = append(events.Events, &clusterpb.Event{NodeId: 1, Seq: uint64(i) + 1})
	}
	return &clusterpb.NodeStatusResponse{Events: events}, nil
}

// verdicts reports that each of the first keyspaces has a range that keeps its promise.
func (*world) verdicts(context.Context) (*kvpb.Verdicts, error) {
	all := &kvpb.Verdicts{}
	for k := base.KeyspaceRoot; k <= base.KeyspaceDefault; k++ {
		all.Totals = append(all.Totals, &kvpb.VerdictTotal{KeyspaceId: uint64(k), Count: 1})
	}
	return all, nil
}

func (w *world) start(dir string) *Console {
	inspector := inspect.New(inspect.Config{
		Self: w, Members: w, Router: w, RoundTrip: func() time.Duration { return 0 }, Timeout: time.Second, Fanout: 1,
		Verdicts: w.verdicts, UnixMicros: func() int64 { return time.Now().UnixMicro() },
	})
	c := New(Config{
		Node: 1, Path: filepath.Join(dir, "console"), Store: w, Logger: slog.New(slog.DiscardHandler),
		UnixMicros: func() int64 { return time.Now().UnixMicro() }, Targets: func() *metapb.Targets { return nil },
		Inspector: inspector,
	})
	c.Start()
	return c
}

// watch keeps a page open for a while, and returns its frames.
func watch(t *testing.T, c *Console, d time.Duration) (frames []frame) {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	defer cancel()
	req, out := httptest.NewRequestWithContext(ctx, http.MethodGet, "/", nil), httptest.NewRecorder()
	req.Header.Set("Accept", "text/event-stream")
	c.Stream(out, req, Viewer{})
	for event := range strings.SplitSeq(out.Body.String(), "\n\n") {
		if data, ok := strings.CutPrefix(event, "event: frame\ndata: "); ok {
			frames = append(frames, frame{})
			if err := json.Unmarshal([]byte(data), &frames[len(frames)-1]); err != nil {
				t.Errorf("frame %s: %v", data, err)
			}
		}
	}
	return frames
}

// entryAt returns an entry of the view at a time, as JSON.
func entryAt(frames []frame, at time.Time, key string) string {
	v := frame{Set: map[string]json.RawMessage{}}
	for _, f := range frames {
		if f.Time <= at.UnixMilli() {
			v.apply(encode(f))
		}
	}
	return string(v.Set[key])
}

func TestOtherNodesAreAskedOnlyWhileAPageIsOpen(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{}
		c := w.start(t.TempDir())
		defer c.Stop()
		calls := func(during func()) int64 {
			before := w.reads.Load() + w.surveys.Load()
			during()
			return w.reads.Load() + w.surveys.Load() - before
		}
		if n := calls(func() { time.Sleep(time.Hour) }); n != 0 {
			t.Errorf("before the first page: got %d calls, want 0", n)
		}
		one := calls(func() { watch(t, c, time.Minute) })
		fifty := calls(func() {
			var pages sync.WaitGroup
			for range 50 {
				pages.Go(func() { watch(t, c, time.Minute) })
			}
			pages.Wait()
		})
		if one == 0 || fifty > one*11/10 {
			t.Errorf("got %d calls for one page and %d for 50, want the same number above 0", one, fifty)
		}
		time.Sleep(linger + time.Second)
		if n := calls(func() { time.Sleep(time.Hour) }); n != 0 {
			t.Errorf("after the last page: got %d calls, want 0", n)
		}
	})
}

func TestHistorySurvivesRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, dir := &world{}, t.TempDir()
		c := w.start(dir)
		time.Sleep(3 * time.Hour)
		before := time.Now()
		time.Sleep(time.Second)
		w.draining.Store(true)
		time.Sleep(idleInterval)
		after := time.Now()
		c.Stop()
		time.Sleep(10 * time.Minute)
		stopped := time.Now()
		time.Sleep(time.Second)
		c = w.start(dir)
		defer c.Stop()
		synctest.Wait() // wait until the history is restored; a page opened earlier would have to connect again
		frames := watch(t, c, time.Second)
		for at, want := range map[time.Time]string{
			before.Add(-45 * time.Minute): "active",
			before:                        "active",
			after:                         "draining",
			stopped:                       "unknown",
			time.Now():                    "draining",
		} {
			entry, got := entryAt(frames, at, "node/1"), "active"
			if entry == "" {
				got = "unknown"
			} else if strings.Contains(entry, "draining") {
				got = "draining"
			}
			if got != want {
				t.Errorf("%s ago: the node is %s, want %s", time.Since(at), got, want)
			}
		}
	})
}

func TestViewKeepsRecordsThatCannotBeRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{}
		c := w.start(t.TempDir())
		defer c.Stop()
		time.AfterFunc(10*time.Second, func() { w.failing.Store(true) })
		frames := watch(t, c, time.Minute)
		if cluster := entryAt(frames, time.Now(), "cluster"); !strings.Contains(cluster, "staleSince") ||
			entryAt(frames, time.Now(), "range/1") == "" {
			t.Errorf("got the frames %s, want range 1 in a view that is marked as stale", encode(frames))
		}
		if got := entryAt(frames, time.Now(), "problem/0"); !strings.Contains(got, `"kind":"unchecked"`) {
			t.Errorf("got the problem %q, want one of the kind unchecked", got)
		}
	})
}

func TestFloodOfEventsIsCounted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{}
		w.events.Store(100_000)
		c := w.start(t.TempDir())
		defer c.Stop()
		frames := watch(t, c, sampleInterval/2)
		if f := frames[len(frames)-1]; len(f.Events) != maxEvents || f.Omitted != 100_000-maxEvents {
			t.Errorf("got %d events and %d omitted, want %d and the rest of 100,000",
				len(f.Events), f.Omitted, maxEvents)
		}
		time.Sleep(10 * time.Minute) // the next page makes the sampler read all events again, for its stories
		var omitted uint64
		for _, f := range watch(t, c, sampleInterval/2) {
			omitted += f.Omitted
		}
		if omitted > 100_000-maxEvents {
			t.Errorf("got %d omitted events on a second page, want none counted twice", omitted)
		}
	})
}

func TestHistoryIsBounded(t *testing.T) {
	for name, c := range map[string]struct {
		step       time.Duration
		size, want int
	}{
		"by time": {historySpan / 4, 1, 5},
		"by size": {time.Second, historyBytes * 2 / 5, 2},
	} {
		h := newHistory()
		padding := strings.Repeat(" ", c.size)
		for i := range c.want + 2 {
			at := int64(i+1) * c.step.Milliseconds()
			h.add(encodedFrame{at, fmt.Appendf(nil, `{"time":%d,"set":{"%d":1,"%d":null}}%s`, at, i, i-1, padding)})
		}
		start, next := h.start()
		frames, _, _ := h.since(next)
		if got := string(encode(start.Set)); len(frames) != c.want || got != `{"1":1}` {
			t.Errorf(`%s: got %d frames after the view %s, want %d after {"1":1}`, name, len(frames), got, c.want)
		}
		if _, _, ok := h.since(0); ok {
			t.Errorf("%s: a page continues at a frame that is no longer kept", name)
		}
	}
}

func TestHistoryHasProblemsOfTheTimeWithoutPages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{}
		c := w.start(t.TempDir())
		defer c.Stop()
		w.suspect.Store(true)
		time.Sleep(time.Minute)
		during := time.Now().Add(-time.Second)
		w.suspect.Store(false)
		frames := watch(t, c, time.Minute)
		if got := entryAt(frames, during, "problem/0"); !strings.Contains(got, `"kind":"node_unreachable"`) {
			t.Errorf("during the fault: got the problem %q, want one of the kind node_unreachable", got)
		}
		if got := entryAt(frames, time.Now(), "problem/0"); got != "" {
			t.Errorf("after the fault: got the problem %s, want none", got)
		}
	})
}

func TestOldSurveyHidesNoNewOutage(t *testing.T) {
	warning := &clusterpb.Problem{Subjects: &clusterpb.ProblemSubjects{}}
	nodes := []*clusterpb.NodeInfo{{Record: &metapb.NodeRecord{NodeId: 2}}}
	s := &sample{
		members: &clusterpb.ListNodesResponse{ToldBy: 1, Nodes: nodes},
		nodes:   map[uint64]nodeEntry{2: {Down: true}},
		survey:  &survey{problems: []*clusterpb.Problem{warning}, promises: []*clusterpb.Promise{{Kept: true}}},
		view:    view{},
	}
	inferred, _ := diagnosis.Infer(s.members, diagnosis.Records{}, func(uint64) bool { return true })
	if got := s.addProblems(inferred); got != 2 {
		t.Errorf("node down since the survey: got %d problems, want 2", got)
	}
	if promise := s.view["promise/0"]; promise != nil {
		t.Errorf("node down since the survey: got %v, want no promise that was kept before", promise)
	}
	s.survey.inferredBefore = s.inferred
	if got := s.addProblems(inferred); got != 1 {
		t.Errorf("node that has answered a later survey: got %d problems, want 1", got)
	}
	if s.view["promise/0"] == nil {
		t.Error("node that has answered a later survey: got no promise, want that of the survey")
	}
}

func TestSurveyKnowsLeaderThatIndexLacks(t *testing.T) {
	shard := &metapb.RangeDescriptor{
		RangeId:     100,
		KeyspaceId:  uint64(base.KeyspaceID(9).AsManaged()),
		Start:       make([]byte, 4),
		ShardLeader: &metapb.ShardLeader{NodeId: 4},
	}
	served := []*clusterpb.ShardStatus{{Descriptor_: shard, Copies: []*clusterpb.CopyStatus{{NodeId: 2, Serves: true}}}}
	result := &inspect.Result{Databases: []inspect.Answer{
		{Record: &metapb.NodeRecord{NodeId: 2}, Status: &clusterpb.NodeStatusResponse{Shards: served}},
	}}
	s := &sample{self: 1, members: &clusterpb.ListNodesResponse{}, survey: newSurvey(result, nil /* after */)}
	if got := s.describeRange(shard, "orders").Leader; got != 2 {
		t.Errorf("leader after a failover that the index lacks: got n%d, want n2", got)
	}
}

// Alarms and problems of databases come from the survey, so a page must not say that all is well before it has one.
func TestViewSaysWhetherNodesWereAsked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := (&world{}).start(t.TempDir())
		defer c.Stop()
		time.Sleep(time.Minute)
		before := time.Now().Add(-time.Second)
		frames := watch(t, c, time.Minute)
		for at, want := range map[time.Time]bool{before: false, time.Now(): true} {
			if entry := entryAt(frames, at, "cluster"); strings.Contains(entry, `"surveyed":true`) != want {
				t.Errorf("at %v: got %s, want surveyed: %t", at, entry, want)
			}
		}
	})
}
