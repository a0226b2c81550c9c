package raftgroup

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// TestStories runs the scenarios in testdata. Each command has an effect on a small cluster, and its trace is printed,
// without heartbeats.
//
//	cluster nodes=3 [of=2] [keep=4]   3 nodes; replicas on the first 2 (default: on all); logs keep 4 entries
//	run 1s                            advances the time
//	propose node=1 [term=6] x y z     proposes commands to the replica on node 1, optionally for one term only
//	read node=2                       a linearizable read on node 2
//	block node=1 of=A                 reader A requests a write barrier on node 1; A is older than B
//	bump node=1 of=A x                proposes x through A's barrier
//	unblock node=1 of=A               releases A's barrier
//	crash node=1 / start node=1       the process fails and loses unsynced writes; it restarts
//	hold sync=1 / release sync=1      the disk of node 1 stalls, and continues (also apply=)
//	cut 1 2 / heal                    messages between the nodes are lost in both directions
//	transfer node=1 to=2              node 1 transfers leadership to replica 2
//	change node=1 learner=4           proposes a membership change: learner=NODE, promote=REPLICA, swap=IN,OUT,
//	                                  leave, remove=REPLICA
//	campaign node=1                   starts an election
//	say from=1 to=3 node=3            a delayed heartbeat of replica 1 to replica 3 arrives at node 3
//	state                             prints the state of all replicas
func TestStories(t *testing.T) {
	datadriven.Walk(t, "testdata", func(t *testing.T, path string) {
		s := &story{}
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string { return s.do(t, d) })
	})
}

type story struct {
	world *world
	reads uint64
	shown int // printed part of the trace
}

func (s *story) do(t *testing.T, d *datadriven.TestData) string {
	verbs := map[string]func(*testing.T, *datadriven.TestData){
		"cluster": s.cluster, "run": s.run, "propose": s.propose, "read": s.read, "crash": s.crash, "start": s.start,
		"hold": s.hold, "release": s.release, "cut": s.cut, "heal": s.heal, "transfer": s.transfer, "change": s.change,
		"block": s.block, "bump": s.bump, "unblock": s.unblock,
		"campaign": s.campaign, "say": s.say,
	}
	if d.Cmd == "state" {
		return s.state()
	}
	verb, ok := verbs[d.Cmd]
	if !ok {
		d.Fatalf(t, "unknown command")
	}
	verb(t, d)
	if d.Cmd != "hold" && d.Cmd != "cut" && d.Cmd != "crash" {
		for s.world.settle() {
		}
	}
	return s.news()
}

// news returns the trace since the last command, without heartbeats.
func (s *story) news() string {
	all := s.world.trace.String()
	fresh := all[s.shown:]
	s.shown = len(all)
	var b strings.Builder
	for line := range strings.Lines(fresh) {
		if !strings.Contains(line, "MsgHeartbeat") {
			b.WriteString(line)
		}
	}
	if b.Len() == 0 {
		return "ok\n"
	}
	return b.String()
}

func arg[T any](t *testing.T, d *datadriven.TestData, name string, or T) T {
	t.Helper()
	if d.HasArg(name) {
		d.ScanArgs(t, name, &or)
	}
	return or
}

func (s *story) node(t *testing.T, d *datadriven.TestData) *testNode {
	n := s.world.nodes[base.NodeID(arg(t, d, "node", 0))]
	if n == nil {
		d.Fatalf(t, "missing node")
	}
	return n
}

func (s *story) cluster(t *testing.T, d *datadriven.TestData) {
	nodes, keep := arg(t, d, "nodes", 3), arg(t, d, "keep", 1000)
	of := arg(t, d, "of", nodes)
	s.world = newWorld(7)
	s.world.cut = map[[2]base.NodeID]bool{}
	// One entry for each command.
	s.world.config = func(c *Config) { c.LogKeepEntries, c.MaxBatchBytes = uint64(keep), 1 }
	var replicas []base.NodeID
	for id := 1; id <= nodes; id++ {
		s.world.addNode(base.NodeID(id))
		if id <= of {
			replicas = append(replicas, base.NodeID(id))
		}
	}
	s.world.place(descriptor(testRange, replicas...))
	for _, n := range s.world.sorted() {
		s.world.start(n)
	}
}

func (s *story) run(t *testing.T, d *datadriven.TestData) {
	dur, err := time.ParseDuration(d.CmdArgs[0].Key)
	if err != nil {
		d.Fatalf(t, "%v", err)
	}
	s.world.run(dur)
}

func (s *story) propose(t *testing.T, d *datadriven.TestData) {
	n, term := s.node(t, d), uint64(0)
	for _, a := range d.CmdArgs[1:] {
		if a.Key == "term" {
			a.Scan(t, 0, &term)
			continue
		}
		s.world.propose(n, testRange, a.Key, nil)
		n.events.Proposals[len(n.events.Proposals)-1].Term = term
	}
}

func (s *story) read(t *testing.T, d *datadriven.TestData) {
	s.reads++
	n := s.node(t, d)
	n.events.Reads = append(n.events.Reads, Read{Range: testRange, ID: ReadID(s.reads)})
}

func (s *story) barrierID(t *testing.T, d *datadriven.TestData) BarrierID {
	return BarrierID{Began: int64(arg(t, d, "of", "?")[0]), Node: 1, Seq: 1, Try: 1}
}

func (s *story) block(t *testing.T, d *datadriven.TestData) {
	s.reads++
	n := s.node(t, d)
	n.events.Barriers = append(n.events.Barriers, Barrier{
		Range:  testRange,
		ID:     s.barrierID(t, d),
		Waiter: ReadID(s.reads),
	})
}

func (s *story) unblock(t *testing.T, d *datadriven.TestData) {
	n := s.node(t, d)
	n.events.Barriers = append(n.events.Barriers, Barrier{Range: testRange, ID: s.barrierID(t, d), Release: true})
}

func (s *story) bump(t *testing.T, d *datadriven.TestData) {
	n, id := s.node(t, d), s.barrierID(t, d)
	s.world.propose(n, testRange, d.CmdArgs[2].Key, nil)
	n.events.Proposals[len(n.events.Proposals)-1].Barrier = &id
}

func (s *story) crash(t *testing.T, d *datadriven.TestData) { s.world.crash(s.node(t, d)) }
func (s *story) start(t *testing.T, d *datadriven.TestData) { s.world.start(s.node(t, d)) }

func (s *story) hold(t *testing.T, d *datadriven.TestData) { s.setHold(t, d, true) }

func (s *story) release(t *testing.T, d *datadriven.TestData) {
	s.setHold(t, d, false)
	for _, n := range s.world.sorted() {
		if !n.stopped && !n.holdSync {
			s.world.sync(n)
		}
		if !n.stopped && !n.holdApply {
			s.world.apply(n)
		}
	}
}

func (s *story) setHold(t *testing.T, d *datadriven.TestData, on bool) {
	if id := arg(t, d, "sync", 0); id != 0 {
		s.world.nodes[base.NodeID(id)].holdSync = on
	}
	if id := arg(t, d, "apply", 0); id != 0 {
		s.world.nodes[base.NodeID(id)].holdApply = on
	}
}

func (s *story) cut(t *testing.T, d *datadriven.TestData) {
	var ids [2]base.NodeID
	for i := range ids {
		if _, err := fmt.Sscan(d.CmdArgs[i].Key, (*uint64)(&ids[i])); err != nil {
			d.Fatalf(t, "%v", err)
		}
	}
	s.world.cut[ids], s.world.cut[[2]base.NodeID{ids[1], ids[0]}] = true, true
}

func (s *story) heal(*testing.T, *datadriven.TestData) { clear(s.world.cut) }

func (s *story) transfer(t *testing.T, d *datadriven.TestData) {
	n := s.node(t, d)
	n.events.Admin = append(n.events.Admin, Admin{Range: testRange, Transfer: base.ReplicaID(arg(t, d, "to", 0))})
}

func (s *story) campaign(t *testing.T, d *datadriven.TestData) {
	n := s.node(t, d)
	n.events.Admin = append(n.events.Admin, Admin{Range: testRange, Campaign: true})
}

func (s *story) say(t *testing.T, d *datadriven.TestData) {
	n, from, to := s.node(t, d), arg(t, d, "from", uint64(0)), arg(t, d, "to", uint64(0))
	n.events.Messages = append(n.events.Messages, Message{
		Range:       testRange,
		FromNode:    base.NodeID(from),
		ToNode:      n.id,
		FromReplica: base.ReplicaID(from),
		ToReplica:   base.ReplicaID(to),
		Raft: &raftpb.Message{
			Type:   raftpb.MsgHeartbeat.Enum(),
			From:   new(from),
			To:     new(to),
			Term:   new(uint64(6)),
			Commit: new(uint64(0)),
		},
	})
}

// change proposes a step from the proposer's applied descriptor. The scenario defines the step; meta/desc decides which
// ones are legal.
func (s *story) change(t *testing.T, d *datadriven.TestData) {
	n := s.node(t, d)
	next := proto.CloneOf(n.disk.written[testRange].desc)
	next.Generation++
	cc := &raftpb.ConfChangeV2{}
	add := func(kind raftpb.ConfChangeType, id uint64) {
		cc.Changes = append(cc.Changes, &raftpb.ConfChangeSingle{Type: kind.Enum(), NodeId: new(id)})
	}
	role := func(id uint64, r metapb.ReplicaRole) {
		for _, rep := range next.Replicas {
			if rep.ReplicaId == id {
				rep.Role = r
			}
		}
	}
	switch a := d.CmdArgs[1]; a.Key {
	case "learner":
		next.Replicas = append(next.Replicas, &metapb.Replica{
			ReplicaId: next.NextReplicaId,
			NodeId:    arg(t, d, a.Key, uint64(0)),
			Role:      metapb.ReplicaRole_REPLICA_ROLE_LEARNER,
		})
		add(raftpb.ConfChangeAddLearnerNode, next.NextReplicaId)
		next.NextReplicaId++
	case "promote":
		id := arg(t, d, a.Key, uint64(0))
		role(id, metapb.ReplicaRole_REPLICA_ROLE_VOTER)
		add(raftpb.ConfChangeAddNode, id)
	case "swap":
		var in, out uint64
		d.ScanArgs(t, a.Key, &in, &out)
		role(in, metapb.ReplicaRole_REPLICA_ROLE_INCOMING)
		role(out, metapb.ReplicaRole_REPLICA_ROLE_OUTGOING)
		cc.Transition = raftpb.ConfChangeTransitionJointExplicit.Enum()
		add(raftpb.ConfChangeAddNode, in)
		add(raftpb.ConfChangeRemoveNode, out)
	case "leave":
		next.Replicas = slices.DeleteFunc(next.Replicas, func(r *metapb.Replica) bool {
			return r.Role == metapb.ReplicaRole_REPLICA_ROLE_OUTGOING
		})
		for _, r := range next.Replicas {
			if r.Role == metapb.ReplicaRole_REPLICA_ROLE_INCOMING {
				r.Role = metapb.ReplicaRole_REPLICA_ROLE_VOTER
			}
		}
	case "remove":
		id := arg(t, d, a.Key, uint64(0))
		next.Replicas = slices.DeleteFunc(next.Replicas, func(r *metapb.Replica) bool { return r.ReplicaId == id })
		add(raftpb.ConfChangeRemoveNode, id)
	default:
		d.Fatalf(t, "unknown change")
	}
	data, err := proto.Marshal(next)
	if err != nil {
		t.Fatal(err)
	}
	s.world.propose(n, testRange, string(data), cc)
}

func (s *story) state() string {
	var b strings.Builder
	for _, n := range s.world.sorted() {
		st, ok := n.loop.Status(testRange)
		switch tomb := n.disk.tombstones[testRange]; {
		case n.stopped:
			fmt.Fprintf(&b, "n%d: stopped\n", n.id)
		case !ok && tomb != 0:
			fmt.Fprintf(&b, "n%d: no replica; tombstone %d\n", n.id, tomb)
		case !ok:
			fmt.Fprintf(&b, "n%d: no replica\n", n.id)
		default:
			fmt.Fprintf(&b, "n%d: replica %d %s, term %d, log %d..%d, committed %d, applied %d: %s\n",
				n.id, st.Replica, st.Role,
				st.Term, st.First, st.Last, st.Commit, st.Applied,
				strings.Join(n.disk.written[testRange].commands, " "))
		}
	}
	return b.String()
}
