package scheduler_test

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/scheduler"
)

// TestRepairStories runs the dialogues in testdata/repairs, in which replace_after is one minute. It prints only the
// events that begin or end something. In addition to those of TestStories, the commands are:
//
//	group nodes=               create the group orders, with the nodes of one shard on each line, and a scheduler
//	storage node=(…) is=       set the state of whole storages: down, unfit, recovering or ok
//	copy node= shard= is=      set the state of one copy, or of all present and future copies if shard is omitted
//	flap node= down= up= times=  let a storage fail repeatedly; with the argument machine, the whole node
//	pause-shard, resume-shard  change the first shard
//	follow                     let it follow a foreign primary
//	hold node=, release        put a node on hold
//	layout                     print the nodes of the shards
//	reason shard=              print the reason of an explanation
func TestRepairStories(t *testing.T) {
	datadriven.Walk(t, "testdata/repairs", func(t *testing.T, path string) {
		s := &story{}
		datadriven.RunTest(t, path, func(t *testing.T, c *datadriven.TestData) string {
			out := s.repairVerb(t, c)
			for line := range strings.Lines(s.world.log.String()) {
				if !strings.Contains(line, " assigned: ") && !strings.Contains(line, " withdrawn: ") {
					out += line
				}
			}
			s.world.log.Reset()
			return out
		})
	})
}

func TestProgressOfRepairExcludesFinishedRepair(t *testing.T) {
	w := newGroupWorld(5, "n1 n2 n3\nn1 n2 n3")
	progress := func() (missing, done uint32) {
		v := w.schedulers[0].Verdicts()
		for _, total := range v.Totals {
			missing += total.Count * (total.Wanted - total.Working)
		}
		for _, r := range v.Repairs {
			done += r.CopiesDone
		}
		return missing, done
	}
	// await runs until a number of copies is missing, and returns how many count as rebuilt.
	await := func(want uint32) uint32 {
		t.Helper()
		for range 300 {
			w.run(time.Second)
			if missing, done := progress(); missing == want {
				return done
			}
		}
		t.Fatalf("%d copies were never missing", want)
		return 0
	}
	w.nodes[3].setStorage("down")
	await(2)
	await(0)
	w.run(5 * time.Second)
	if _, done := progress(); done != 2 {
		t.Errorf("after the first repair: got %d rebuilt copies, want 2", done)
	}
	w.nodes[2].setStorage("down")
	if done := await(2); done != 0 {
		t.Errorf("after the second failure: got %d rebuilt copies, want 0", done)
	}
}

// firstShard is the ID of the range of orders/0.
const firstShard = 1000

func (s *story) repairVerb(t *testing.T, c *datadriven.TestData) (out string) {
	var nodes []int
	var is string
	shard, w := -1, s.world
	c.MaybeScanArgs(t, "node", &nodes)
	c.MaybeScanArgs(t, "is", &is)
	c.MaybeScanArgs(t, "shard", &shard)
	duration := func(key string) (d time.Duration) {
		c.ScanArgs(t, key, &d)
		return d
	}
	switch c.Cmd {
	case "group":
		var size int
		c.ScanArgs(t, "nodes", &size)
		s.world = newGroupWorld(size, c.Input)
	case "run":
		w.run(duration("for"))
	case "storage":
		for _, n := range nodes {
			w.nodes[base.NodeID(n)].setStorage(is)
		}
	case "down", "up":
		for _, n := range nodes {
			w.nodes[base.NodeID(n)].down = c.Cmd == "down"
		}
	case "copy":
		h := w.nodes[base.NodeID(nodes[0])]
		for id := range w.ranges {
			if shard < 0 || int(id) == firstShard+shard {
				h.copies[id] = conditions(is)
			}
		}
	case "flap":
		var times int
		c.ScanArgs(t, "times", &times)
		for i := range 2 * times {
			state := []string{"down", "up"}[i%2]
			if h := w.nodes[base.NodeID(nodes[0])]; c.HasArg("machine") {
				h.down = state == "down"
			} else {
				h.setStorage(state)
			}
			w.run(duration(state))
		}
	case "pause-shard", "resume-shard", "follow":
		r := w.ranges[firstShard]
		r.desc = clone(r.desc)
		r.desc.Generation++
		r.desc.Shard.Paused = c.Cmd == "pause-shard"
		r.desc.Shard.Upstream = map[string]string{"follow": "old:5432"}[c.Cmd]
	case "hold":
		w.ops = []*metapb.Operation{{
			OpId:  1,
			Kind:  metapb.OperationKind_OPERATION_KIND_HOLD,
			State: metapb.OperationState_OPERATION_STATE_RUNNING,
			Nodes: []uint64{uint64(nodes[0])},
		}}
	case "release":
		w.ops = nil
	case "layout":
		for _, id := range slices.Sorted(maps.Keys(w.ranges)) {
			out += fmt.Sprintf("%s: %v\n", id, change.Voters(w.ranges[id].desc))
		}
	case "reason":
		x := w.schedulers[0].Explain(base.RangeID(firstShard+shard), 0)
		out = strings.Join(append([]string{x.Reason}, x.Advice...), "\nadvice: ") + "\n"
	default:
		s.shown = map[base.RangeID]string{}
		out = s.verb(t, c)
		if c.Cmd != "underway" {
			return ""
		}
	}
	return out
}

func newGroupWorld(nodes int, shards string) *world {
	w := newWorld(7, nodes)
	w.policy, w.failedAfter = groupPolicy(), time.Minute
	for _, h := range w.nodes {
		h.record.Agents = []*metapb.StorageAgent{{Group: "orders"}}
		h.copies = map[base.RangeID][]*metapb.Condition{}
	}
	for i, line := range strings.Split(shards, "\n") {
		on := make([]uint64, 3)
		_, _ = fmt.Sscanf(line, "n%d n%d n%d", &on[0], &on[1], &on[2])
		w.addRange(shardDescriptor(uint64(i), on...))
	}
	w.scheduler(0)
	w.run(10 * time.Second)
	return w
}

func groupPolicy() []*metapb.PolicyRecord {
	return []*metapb.PolicyRecord{
		{Cluster: &metapb.ClusterPolicy{FailedAfterMillis: 60_000, NoBalance: true}},
		{KeyspaceId: 100, ShardGroup: "orders"},
	}
}

func shardDescriptor(shard uint64, on ...uint64) *metapb.RangeDescriptor {
	d := descriptor(firstShard+shard, on...)
	d.Shard = &metapb.ShardSettings{Group: "orders"}
	return d
}

// conditions returns the conditions of a copy or a storage in a state. There are none for a state such as "ok".
func conditions(state string) []*metapb.Condition {
	return map[string][]*metapb.Condition{
		"down":       {{Effect: metapb.Effect_EFFECT_DOWN, Text: "it has exited"}},
		"unfit":      {{Effect: metapb.Effect_EFFECT_UNFIT, Text: "its port is closed"}},
		"recovering": {{Effect: metapb.Effect_EFFECT_UNFIT, Text: "it replays its log", Progressing: true}},
	}[state]
}

func (h *host) setStorage(state string) {
	vitals := &metapb.StorageVitals{Group: "orders", Conditions: conditions(state)}
	h.health.Load = &metapb.NodeLoad{Storages: []*metapb.StorageVitals{vitals}}
}

// effectOn returns the worst effect of the conditions of a node's storage and of its copy of a range.
func (h *host) effectOn(id base.RangeID) (effect metapb.Effect) {
	for _, storage := range h.health.GetLoad().GetStorages() {
		for _, c := range storage.Conditions {
			effect = max(effect, c.Effect)
		}
	}
	for _, c := range h.copies[id] {
		effect = max(effect, c.Effect)
	}
	return effect
}

// reportCopies returns the conditions of a node's copies.
func (w *world) reportCopies(node base.NodeID) (copies []*kvpb.CopyReport) {
	for _, id := range slices.Sorted(maps.Keys(w.nodes[node].copies)) {
		if all := w.nodes[node].copies[id]; len(all) > 0 && desc.ReplicaOn(w.ranges[id].desc, node) != nil {
			copies = append(copies, &kvpb.CopyReport{RangeId: uint64(id), Conditions: all})
		}
	}
	return copies
}

// BenchmarkIdleShards measures one second of a scheduler for 100,000 idle shards on three nodes. With a dead database
// on one of them, no copy can be replaced or rebuilt.
func BenchmarkIdleShards(b *testing.B) {
	for _, state := range []string{"ok", "down"} {
		b.Run("database="+state, func(b *testing.B) {
			second := startIdleShards(state, 100_000).second
			b.ReportAllocs()
			for b.Loop() {
				second()
			}
		})
	}
}

// idleShards is a scheduler whose shards are all led by n1.
type idleShards struct {
	*scheduler.Scheduler
	records []*metapb.NodeRecord
	health  []*metapb.NodeHealth
	now     base.Instant
}

// startIdleShards returns idle shards, long after the storage of n3 has entered a state.
func startIdleShards(state string, shards uint64) *idleShards {
	w := newWorld(1, 3)
	w.nodes[3].setStorage(state)
	s := &idleShards{Scheduler: scheduler.New(scheduler.Config{Node: 1, Instance: 1}), now: w.now}
	for id := range base.NodeID(3) {
		h := w.nodes[id+1]
		h.record.Agents = []*metapb.StorageAgent{{Group: "orders"}}
		s.records, s.health = append(s.records, h.record), append(s.health, h.health)
	}
	s.SetPolicies(groupPolicy())
	s.SetNodes(s.records, s.health)
	report := &kvpb.ReportResponse{Version: 1, All: true}
	for i := range shards {
		r := &kvpb.RangeReport{Descriptor_: shardDescriptor(i, 1, 2, 3)}
		if state == "down" {
			r.Behind = []uint64{3}
		}
		s.Update(r.Descriptor_)
		report.Ranges = append(report.Ranges, r)
	}
	s.OnReport(1, report, nil, s.now)
	for range 300 {
		s.second()
	}
	return s
}

func (s *idleShards) second() {
	s.now = s.now.Add(time.Second)
	s.SetNodes(s.records, s.health)
	s.Step(s.now)
}

// Each visit of a range that looks for a target allocates, so the allocations show whether a pass visits any.
func TestDeadDatabaseAddsNoWorkPerIdleShard(t *testing.T) {
	var allocations []float64
	for _, shards := range []uint64{10, 3000} {
		s := startIdleShards("down", shards)
		if blocked := s.Withheld(); len(blocked) != 1 || blocked[0].Count != int(shards) {
			t.Fatalf("got the blocked goals %v, want one for %d shards", blocked, shards)
		}
		allocations = append(allocations, testing.AllocsPerRun(20, s.second))
	}
	if allocations[1] > allocations[0] {
		t.Errorf("got %v allocations a second for 3,000 shards, want at most the %v for 10",
			allocations[1], allocations[0])
	}
}
