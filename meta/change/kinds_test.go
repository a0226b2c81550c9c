package change_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
)

// inSyncShard returns a shard that n1 leads. Each letter describes the replica on one node: a copy in sync (c), a copy
// that is out (x), a witness (w), an observer (o), a learner in sync (l), or a learner that is joining (j).
func inSyncShard(replicas string, minCopies uint32) *metapb.RangeDescriptor {
	d := &metapb.RangeDescriptor{
		Generation:    1,
		NextReplicaId: uint64(len(replicas) + 1),
		Shard:         &metapb.ShardSettings{Acks: metapb.ShardAcks_SHARD_ACKS_IN_SYNC, MinCopies: minCopies},
		ShardLeader:   &metapb.ShardLeader{ReplicaId: 1},
	}
	const voter, learner = metapb.ReplicaRole_REPLICA_ROLE_VOTER, metapb.ReplicaRole_REPLICA_ROLE_LEARNER
	for i, letter := range replicas {
		r := map[rune]*metapb.Replica{
			'c': {Role: voter, Sync: desc.InSync},
			'x': {Role: voter},
			'w': {Role: voter, Kind: desc.Witness},
			'o': {Role: learner, Kind: desc.Observer},
			'l': {Role: learner, Sync: desc.InSync},
			'j': {Role: learner, Sync: desc.Joining},
		}[letter]
		r.ReplicaId, r.NodeId = uint64(i+1), uint64(i+1)
		d.Replicas = append(d.Replicas, r)
	}
	return d
}

// assignmentFor returns the assignment for a goal in the notation of inSyncShard. A dash is a node without a replica.
func assignmentFor(goal string) *kvpb.Assignment {
	m := &kvpb.Assignment{ExpectedGeneration: 1, TimeoutMicros: 1e6, Scheduler: 1}
	for i, letter := range goal {
		switch n := uint64(i + 1); letter {
		case 'c':
			m.Voters = append(m.Voters, n)
		case 'w':
			m.Voters, m.Witnesses = append(m.Voters, n), append(m.Witnesses, n)
		case 'o':
			m.Observers = append(m.Observers, n)
		}
	}
	return m
}

// admitCopies brings the live copies in sync, as the shard's leader would. It reports whether there were any.
func (w *world) admitCopies() (changed bool) {
	w.desc = desc.Clone(w.desc)
	for _, r := range w.desc.Replicas {
		if r.Kind == desc.Copy && r.Sync != desc.InSync && !w.isDown(r) {
			r.Sync, changed = desc.InSync, true
			w.desc.Generation++
		}
	}
	return changed
}

// follow carries out an assignment, and returns its steps. A step that waits for the in-sync set is "sync".
func (w *world) follow(t *testing.T, m *kvpb.Assignment) (steps []string) {
	var a change.Assignment
	a.Assign(m, w.desc, 0)
	for range maxSteps {
		step, done := a.Next(w.desc, w.observe(), 0)
		if done {
			break
		}
		if step.Propose != nil {
			if _, err := desc.Check(w.desc, step.Propose); err != nil {
				t.Fatal(err)
			}
		}
		switch {
		case w.do(step):
			steps = append(steps, step.Reason)
		case w.admitCopies():
			steps = append(steps, "sync")
		default:
			return append(steps, step.Reason)
		}
	}
	return steps
}

func TestStepsRespectKinds(t *testing.T) {
	const leave = "leave the joint configuration"
	for _, c := range []struct {
		name, from, to string
		minCopies      uint32
		down           []base.NodeID
		want           []string
	}{
		{name: "a copy is in sync before it replaces a copy", from: "cwc", to: "c--wc", want: []string{
			"add a learner on n5", "n5 has not caught up", "sync", "replace the voter on n3 with the one on n5", leave,
			"add a learner on n4", "n4 has not caught up", "replace the voter on n2 with the one on n4", leave,
		}},
		{
			name: "the leader's copy is replaced by a copy",
			from: "ccwl",
			to:   "-c-cw",
			down: []base.NodeID{5},
			want: []string{
				"replace the voter on n1 with the one on n4", "the leader is being replaced: transfer leadership to n2",
				leave, "n5 is down",
			},
		},
		{name: "a witness never takes over", from: "cwc", to: "-wc", want: []string{
			"the leader's replica is being removed: transfer leadership to n3", "remove the replica on n1",
		}},
		{name: "a witness becomes a copy in place", from: "ccw", to: "ccc", want: []string{
			"turn the replica on n3 into a copy", "sync",
		}},
		{name: "an observer becomes a copy in place", from: "ccwo", to: "c-wc", want: []string{
			"turn the replica on n4 into a copy", "sync", "replace the voter on n2 with the one on n4", leave,
		}},
		{name: "a copy becomes a witness as a new replica", from: "ccc", to: "ccw", want: []string{
			"remove the replica on n3", "add a learner on n3", "n3 has not caught up", "promote the learner on n3",
		}},
		{name: "the leader is not left alone", from: "cxc", to: "cc-w", down: []base.NodeID{2}, want: []string{
			"add a learner on n4", "n4 has not caught up", "the copy on n3 is needed while n2 is not in sync",
		}},
		{name: "an observer waits for its successor", from: "ccwo", to: "ccw-o", want: []string{
			"add an observer on n5", "n5 has not caught up", "remove the replica on n4",
		}},
		{name: "a dead observer delays nothing", from: "ccwol", to: "c-woc", down: []base.NodeID{4}, want: []string{
			"replace the voter on n2 with the one on n5", leave,
		}},
		{name: "min_copies", from: "cxwl", to: "c-w-c", minCopies: 2, down: []base.NodeID{2, 4}, want: []string{
			"add a learner on n5", "n5 has not caught up", "sync", "remove the replica on n4",
			"replace the voter on n2 with the one on n5", leave,
		}},
		{
			name:      "a joining copy replaces one of two dead copies",
			from:      "ccccwj",
			to:        "cc-cwc",
			minCopies: 4,
			down:      []base.NodeID{3, 4},
			want:      []string{"replace the voter on n3 with the one on n6", leave},
		},
		{
			name:      "a joining copy does not replace the only dead copy",
			from:      "ccccwj",
			to:        "cc-cwc",
			minCopies: 4,
			down:      []base.NodeID{3},
			want:      []string{"sync", "replace the voter on n3 with the one on n6", leave},
		},
	} {
		got := newWorld(inSyncShard(c.from, c.minCopies), c.down...).follow(t, assignmentFor(c.to))
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: got\n%s\nwant\n%s", c.name, strings.Join(got, "\n"), strings.Join(c.want, "\n"))
		}
	}
}

func TestShardWithoutLeaderKeepsCopyThatHasCaughtUp(t *testing.T) {
	d := inSyncShard("wxxw", 1)
	d.ShardLeader = nil
	goal := change.Goal{Voters: []base.NodeID{1, 3, 4}, Witnesses: []base.NodeID{1, 4}}
	for want, lagging := range map[bool][]base.ReplicaID{true: nil, false: {3}} {
		seen := newWorld(d).observe()
		seen.Lagging = lagging
		if step, _ := change.Next(d, seen, goal); (step.Propose != nil) != want {
			t.Errorf("lagging %v: got %q, want a proposal: %t", lagging, step.Reason, want)
		}
	}
}
