package story_test

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/meta/story"
)

var rewrite = flag.Bool("rewrite", false, "rewrite the golden files")

// recording is what a reader has received from a cluster of real processes. Each file in testdata has the responses of
// /api/v1/events, /api/v1/operations?ended=true, and the relevant fields of /api/v1/status?problems=true.
type recording struct {
	events  *clusterpb.ListEventsResponse
	present story.Present
}

func readRecording(t testing.TB, name string) recording {
	t.Helper()
	data, err := os.ReadFile(filepath.Join("testdata", name+".json"))
	var parts map[string]json.RawMessage
	if err == nil {
		err = json.Unmarshal(data, &parts)
	}
	if err != nil {
		t.Fatal(err)
	}
	events, status := &clusterpb.ListEventsResponse{}, &clusterpb.StatusResponse{}
	operations := &clusterpb.ListOperationsResponse{}
	for key, m := range map[string]proto.Message{"events": events, "status": status, "operations": operations} {
		if err := protojson.Unmarshal(parts[key], m); err != nil {
			t.Fatalf("%s of %s: %v", key, name, err)
		}
	}
	return recording{events, story.Present{Status: status, Operations: operations.Operations}}
}

func recordingNames(t testing.TB) (names []string) {
	t.Helper()
	paths, err := filepath.Glob("testdata/*.json")
	if err != nil || len(paths) == 0 {
		t.Fatalf("no recordings: %v", err)
	}
	for _, path := range paths {
		names = append(names, strings.TrimSuffix(filepath.Base(path), ".json"))
	}
	return names
}

func (r recording) tell() ([]story.Story, []*clusterpb.Event) {
	var log story.Log
	log.Add(1<<60, r.events)
	return log.Tell(r.present)
}

func format(stories []story.Story) string {
	var b strings.Builder
	for _, s := range stories {
		fmt.Fprintf(&b, "%s\n    %s, %d steps", s.Text, s.Topic, len(s.Steps))
		for i, set := range []bool{s.Ongoing, s.Warning, s.Incomplete} {
			if set {
				b.WriteString([]string{", ongoing", ", warning", ", incomplete"}[i])
			}
		}
		b.WriteString("\n")
	}
	return b.String()
}

func TestRecordedLogs(t *testing.T) {
	for _, name := range recordingNames(t) {
		t.Run(name, func(t *testing.T) {
			stories, routine := readRecording(t, name).tell()
			got := format(stories) + fmt.Sprintf("%d routine events\n", len(routine))
			path := filepath.Join("testdata", name+".txt")
			if *rewrite {
				if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
					t.Fatal(err)
				}
			}
			if want, err := os.ReadFile(path); err != nil || got != string(want) {
				t.Errorf("got:\n%s\nwant:\n%s\nerror: %v; run the test with -rewrite to accept", got, want, err)
			}
		})
	}
}

// TestMissingFactsAreNotInvented takes a recording in which n6 has failed, and withholds a part of it.
func TestMissingFactsAreNotInvented(t *testing.T) {
	without := func(drop func(*clusterpb.Event) bool) func(*recording) {
		return func(r *recording) { r.events.Events = slices.DeleteFunc(r.events.Events, drop) }
	}
	isRepair := func(e *clusterpb.Event) bool { return e.Move.GetPurpose() == clusterpb.Move_PURPOSE_REPAIR }
	isRepairEnd := func(e *clusterpb.Event) bool { return isRepair(e) && e.Detail != clusterpb.Detail_DETAIL_BEGUN }
	endScheduler := func(r *recording) {
		r.events.Events = append(r.events.Events, &clusterpb.Event{
			NodeId:     1,
			UnixMicros: r.events.Events[len(r.events.Events)-1].UnixMicros + time.Minute.Microseconds(),
			Kind:       clusterpb.Kind_KIND_ELECTION,
			RangeId:    2,
		})
	}
	for _, c := range []struct {
		name   string
		change func(*recording)
		want   string // matches one whole line
	}{
		{"nothing", func(*recording) {}, `n6 failed; \d shards have new leaders after [\d.]+ s`},
		{"nothing of the repair", func(*recording) {}, `replaced 6 copies lost on n6 in [\d.]+ s`},
		{
			"a node does not answer",
			func(r *recording) { r.events.Unreachable = append(r.events.Unreachable, 3) },
			`n6 failed; at least \d shards have new leaders`,
		},
		{
			"a log has wrapped",
			func(r *recording) {
				i := slices.IndexFunc(r.events.Events, isRepair)
				r.events.DiscardedUntilUnixMicros = r.events.Events[i].UnixMicros
			},
			`replaced at least 6 copies lost on n6`,
		},
		{
			"the response was cut",
			func(r *recording) {
				i := slices.IndexFunc(r.events.Events, isRepairEnd)
				r.events.Events, r.events.Omitted = r.events.Events[i+1:], uint64(i+1)
			},
			`replaced at least 5 copies lost on n6`,
		},
		{
			"the new leaders have measured nothing",
			func(r *recording) {
				without(func(e *clusterpb.Event) bool { return e.Detail == clusterpb.Detail_DETAIL_UNREACHABLE })(r)
				for _, e := range r.events.Events {
					e.DurationMicros = 0
				}
			},
			`n6 failed; \d shards have new leaders`,
		},
		{"the moves have not ended", without(isRepairEnd), `replacing copies lost on n6: 0 done, 6 under way`},
		{
			"the scheduler has ended before its moves",
			func(r *recording) {
				without(isRepairEnd)(r)
				endScheduler(r)
			},
			`replacing copies lost on n6: (at least )?0 done, 6 with an unknown outcome`,
		},
		{
			"the scheduler has ended before the hand-overs that it has started",
			func(r *recording) {
				without(func(e *clusterpb.Event) bool {
					return e.Move.GetPurpose() == clusterpb.Move_PURPOSE_LEADERS &&
						e.Detail != clusterpb.Detail_DETAIL_BEGUN
				})(r)
				endScheduler(r)
			},
			`moved (at least )?2 leaders to n4 for balance( in [\d.]+ s)?`,
		},
		{
			"the end of an operation",
			without(func(e *clusterpb.Event) bool { return e.Operation.GetNote() != "" }),
			`drained n\d in [\d.]+ s: .*`,
		},
		{
			"the status",
			func(r *recording) { r.present = story.Present{} },
			`n6 failed; .*; it is unknown whether all shards have a leader`,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			r := readRecording(t, "repair")
			c.change(&r)
			if stories, _ := r.tell(); !regexp.MustCompile("(?m)^" + c.want + "$").MatchString(format(stories)) {
				t.Errorf("no line matches %#q:\n%s", c.want, format(stories))
			}
		})
	}
}

func TestFailureOfServerDoesNotBeginWithStartOfItsAgent(t *testing.T) {
	attached := &clusterpb.Event{NodeId: 1, Seq: 1, UnixMicros: 1e6, Group: "pg"}
	attached.Kind = clusterpb.Kind_KIND_AGENT_ATTACHED
	stopped := &clusterpb.Event{NodeId: 1, Seq: 2, UnixMicros: 4e6, Group: "pg", Shard: new(uint32(0))}
	stopped.Kind, stopped.Detail = clusterpb.Kind_KIND_REFUSED, clusterpb.Detail_DETAIL_COPY_STOPPED
	stories, _ := recording{events: &clusterpb.ListEventsResponse{Events: []*clusterpb.Event{attached, stopped}}}.tell()
	if len(stories) != 1 || stories[0].Start() != stopped.UnixMicros {
		t.Errorf("got %+v, want one story that starts when the server has stopped", stories)
	}
}

// BenchmarkTell folds a full log: the failure of a node with 10,000 leaders, and the repair of 20,000 copies.
func BenchmarkTell(b *testing.B) {
	resp := &clusterpb.ListEventsResponse{}
	add := func(shard int, e *clusterpb.Event) {
		e.Seq, e.UnixMicros = uint64(len(resp.Events)), int64(len(resp.Events))*1000
		e.NodeId, e.Group, e.Shard, e.RangeId, e.UserRange = 1, "orders", new(uint32(shard)), uint64(100+shard), true
		resp.Events = append(resp.Events, e)
	}
	for i := range 10_000 {
		add(i, &clusterpb.Event{
			Kind:       clusterpb.Kind_KIND_LEADER_CHANGED,
			Detail:     clusterpb.Detail_DETAIL_PEER_DOWN,
			PeerNodeId: 3,
		})
	}
	move := &clusterpb.Move{Purpose: clusterpb.Move_PURPOSE_REPAIR, FromNodeId: 3, ToNodeId: 4, Added: 1, Removed: 1}
	for i := range 20_000 {
		for _, detail := range []clusterpb.Detail{clusterpb.Detail_DETAIL_BEGUN, clusterpb.Detail_DETAIL_DONE} {
			add(i, &clusterpb.Event{Kind: clusterpb.Kind_KIND_PLACEMENT, Detail: detail, Move: move})
		}
	}
	var log story.Log
	log.Add(1<<60, resp)
	for b.Loop() {
		if stories, _ := log.Tell(story.Present{}); len(stories) != 2 {
			b.Fatalf("got %d stories, want 2", len(stories))
		}
	}
}
