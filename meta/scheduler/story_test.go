package scheduler_test

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"google.golang.org/protobuf/encoding/prototext"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/scheduler"
)

// TestStories runs the dialogues in testdata/stories, without lost messages. It prints the events of the schedulers and
// the changed ranges. The commands are:
//
//	cluster nodes=                 create a cluster, with one descriptor per line
//	scheduler at=, dies at=        start or kill a scheduler
//	run for=                       let time pass
//	down node=, up node=           stop or start a node
//	state node= is=, cordon node=  change a node's record
//	drain node=                    mark a node as draining
//	obstacle node=                 set the reason why a node's copies cannot take over
//	against node=                  set the reason why a node refuses reservations
//	load node=                     set a node's NodeLoad
//	relocate range= voters= lead=  start a relocation
//	pause                          pause the last operation
//	reserve node=                  reserve a node for a rollout
//	bake                           move the last rollout to its baking phase
//	becomes                        change a range independently of the scheduler
//	slow                           make learners take a minute to catch up
//	deaf, hears                    drop or deliver assignments to the leaders
//	old                            make the leaders behave like a version without withdrawals
//	why range=                     explain a range's placement
//	underway                       print the decisions in flight
func TestStories(t *testing.T) {
	datadriven.Walk(t, "testdata/stories", func(t *testing.T, path string) {
		s := &story{}
		datadriven.RunTest(t, path, func(t *testing.T, c *datadriven.TestData) string { return s.verb(t, c) })
	})
}

type story struct {
	world *world
	shown map[base.RangeID]string
}

func (s *story) verb(t *testing.T, c *datadriven.TestData) string {
	var node, id, at, lead uint64
	for key, to := range map[string]*uint64{"node": &node, "range": &id, "at": &at, "lead": &lead} {
		c.MaybeScanArgs(t, key, to)
	}
	h := func() *host { return s.world.nodes[base.NodeID(node)] }
	switch c.Cmd {
	case "cluster":
		var nodes int
		c.ScanArgs(t, "nodes", &nodes)
		s.world, s.shown = newWorld(7, nodes), make(map[base.RangeID]string)
		s.world.policy[0].Cluster.NoBalance = true
		for _, l := range strings.Split(c.Input, "\n") {
			s.world.addRange(parse(t, l))
		}
	case "scheduler":
		s.world.scheduler(int(at) - 1)
	case "dies":
		s.world.schedulers[at-1] = nil
	case "run":
		d := time.Second
		for _, arg := range c.CmdArgs {
			if v, err := time.ParseDuration(arg.Vals[0]); err == nil && arg.Key == "for" {
				d = v
			}
		}
		s.world.run(d)
	case "slow":
		s.world.catchUp = time.Minute
	case "deaf", "hears":
		s.world.deaf = c.Cmd == "deaf"
	case "old":
		s.world.old = true
	case "down", "up":
		h().down = c.Cmd == "down"
	case "state":
		var is string
		c.ScanArgs(t, "is", &is)
		h().set(func(r *metapb.NodeRecord) {
			r.State = metapb.NodeState(metapb.NodeState_value["NODE_STATE_"+strings.ToUpper(is)])
		})
	case "cordon":
		h().set(func(r *metapb.NodeRecord) { r.Cordoned = true })
	case "drain":
		h().set(func(r *metapb.NodeRecord) { r.Draining = true })
	case "obstacle":
		h().obstacle = c.Input
	case "against":
		h().rejectReason = c.Input
	case "load":
		l := &metapb.NodeLoad{}
		if err := prototext.Unmarshal([]byte(c.Input), l); err != nil {
			t.Fatal(err)
		}
		h().health.Load = l
	case "relocate":
		op := &metapb.Operation{
			OpId:    uint64(len(s.world.ops) + 1),
			Kind:    metapb.OperationKind_OPERATION_KIND_RELOCATE,
			RangeId: id,
			Leader:  lead,
			State:   metapb.OperationState_OPERATION_STATE_RUNNING,
		}
		for _, a := range c.CmdArgs {
			for _, v := range a.Vals {
				var n uint64
				if _, err := fmt.Sscan(v, &n); err == nil && a.Key == "voters" {
					op.Voters = append(op.Voters, n)
				}
			}
		}
		s.world.ops = append(s.world.ops, op)
	case "pause":
		s.world.ops[len(s.world.ops)-1].State = metapb.OperationState_OPERATION_STATE_PAUSED
	case "reserve":
		s.world.ops = append(s.world.ops, &metapb.Operation{
			OpId:    uint64(len(s.world.ops) + 1),
			Kind:    metapb.OperationKind_OPERATION_KIND_ROLLOUT,
			Nodes:   []uint64{node},
			State:   metapb.OperationState_OPERATION_STATE_RUNNING,
			Rollout: &metapb.Rollout{Phase: metapb.RolloutPhase_ROLLOUT_PHASE_RESERVED},
		})
	case "bake":
		s.world.ops[len(s.world.ops)-1].Rollout.Phase = metapb.RolloutPhase_ROLLOUT_PHASE_BAKING
	case "becomes":
		d := parse(t, c.Input)
		s.world.ranges[base.RangeID(d.RangeId)].desc = d
	case "why":
		return explain(s.world.schedulers[0].Explain(base.RangeID(id), 0))
	case "underway":
		return s.underway()
	default:
		c.Fatalf(t, "unknown command %s", c.Cmd)
	}
	return s.output()
}

func parse(t *testing.T, s string) *metapb.RangeDescriptor {
	d, err := desctest.Parse(s)
	if err != nil {
		t.Fatal(err)
	}
	return d
}

// output prints the events since the last command, and the ranges that have changed.
func (s *story) output() string {
	out := s.world.log.String()
	s.world.log.Reset()
	for _, id := range slices.Sorted(maps.Keys(s.world.ranges)) {
		r := s.world.ranges[id]
		now := fmt.Sprintf("%s, led by %s\n", desc.Format(r.desc), r.leader)
		if s.shown[id] != now {
			s.shown[id] = now
			out += now
		}
	}
	return out
}

func (s *story) underway() (out string) {
	for i, d := range s.world.schedulers {
		if d == nil {
			continue
		}
		for _, e := range d.Pending() {
			out += fmt.Sprintf("d%d: %s: reserved %v, assigned %v, %q; %s\n",
				i+1, e.Range, e.Reserved, e.Assigned, e.Doing, e.Waiting)
		}
		for _, h := range d.Withheld() {
			out += fmt.Sprintf("d%d: withheld: %s, of %d ranges: %s\n",
				i+1, scheduler.GoalName(h.Goal), h.Count, h.Reason)
		}
	}
	return out
}

func explain(x *metapb.Explanation) (out string) {
	if x == nil {
		return "unknown range\n"
	}
	out = fmt.Sprintf("decision: %s\nreason: %s\ngoal: %s\nin progress: %s\n", x.Decision, x.Reason, x.Goal, x.UnderWay)
	for _, c := range x.Candidates {
		out += fmt.Sprintf("  n%d holds=%v allowed=%v %v\n", c.NodeId, c.Holds, c.Allowed, c.Against)
	}
	for _, a := range x.Advice {
		out += "advice: " + a + "\n"
	}
	return out
}

// TestReservations runs the dialogue in testdata/reservations. The commands are: reserve (scheduler, seq, range, mib,
// urgent, release), wait (for), and room, which sets the capacity of the node (one value per line: against, moves,
// snapshots, disk, used in GiB).
func TestReservations(t *testing.T) {
	r, now, room := scheduler.NewReservations(), base.Instant(0), scheduler.Capacity{Moves: 2}
	datadriven.RunTest(t, "testdata/reservations", func(t *testing.T, c *datadriven.TestData) string {
		switch c.Cmd {
		case "room":
			room = scheduler.Capacity{Moves: 2, RejectReason: c.Input}
			c.MaybeScanArgs(t, "moves", &room.Moves)
			c.MaybeScanArgs(t, "snapshots", &room.Snapshots)
			var disk, used int64
			c.MaybeScanArgs(t, "used", &used)
			if c.MaybeScanArgs(t, "disk", &disk) {
				room.Pools = []allocator.Pool{allocator.StorePool(used<<30, disk<<30)}
			}
		case "wait":
			var s int64
			c.ScanArgs(t, "seconds", &s)
			now = now.Add(time.Duration(s) * time.Second)
		case "reserve":
			m := &kvpb.ReserveRequest{TimeoutMicros: 10_000_000}
			for key, to := range map[string]*uint64{
				"scheduler": &m.Scheduler,
				"seq":       &m.Seq,
				"range":     &m.RangeId,
				"mib":       &m.Bytes,
			} {
				c.MaybeScanArgs(t, key, to)
			}
			m.Bytes <<= 20
			m.Urgent, m.Release = c.HasArg("urgent"), c.HasArg("release")
			a := r.Reserve(m, room, now)
			ranges, bytes := r.Held(now)
			return fmt.Sprintf("granted=%v %s\nheld: %d ranges, %d MiB\n", a.Granted, a.Refused, ranges, bytes>>20)
		}
		return ""
	})
}
