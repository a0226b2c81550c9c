package selfelecting_test

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/selfelecting"
)

// TestStories takes one node through the dialogues in testdata. After each command, the node takes steps until it has
// to wait for another node. Its proposals commit at once, and its storage does as it is asked.
//
//	shard id=N [leader=N] [follower] [single-learner]
//	                                  replica N is local, and leads the range; the input lists all replicas. With a
//	                                  leader, the shard runs in term 2, and all members have caught up
//	elect member=N term=N             the local member learns of a leader; member 0 is none
//	progress member=N [behind]        a follower catches up, or falls behind
//	add node=N [at=N] | swap in=N out=N | leave-joint | remove id=N | recover survivor=N [empty] | renew member=N
//	                                  the range changes; a new node may have the endpoint of another
//	lose [damaged] | restore | crash-in-start | storage [error]
//	                                  something happens to the local storage
//	retire member=N [lost]            another node asks the leader
//	granted                           the leader grants the request of this node
//	down ids=(N,…) | move node=N | successor id=N | lease [lost] | pause | wait s=N
func TestStories(t *testing.T) {
	datadriven.Walk(t, "testdata", func(t *testing.T, path string) {
		var s story
		datadriven.RunTest(t, path, func(t *testing.T, cmd *datadriven.TestData) string {
			s.out.Reset()
			s.do(t, cmd)
			s.run(t)
			return s.out.String()
		})
	})
}

type story struct {
	core    selfelecting.Member
	facts   selfelecting.Facts
	waiting selfelecting.Step    // Rejoin or Discard
	lost    *selfelecting.Status // what the command lose has taken away
	out     strings.Builder
}

func (s *story) do(t *testing.T, cmd *datadriven.TestData) {
	number := func(key string) (n uint64) {
		cmd.MaybeScanArgs(t, key, &n)
		return n
	}
	replica := func(key string) base.ReplicaID { return base.ReplicaID(number(key)) }
	change := func(next *metapb.RangeDescriptor, err error) {
		if err != nil {
			t.Fatal(err)
		}
		s.facts.Descriptor = next
	}
	switch f := &s.facts; cmd.Cmd {
	case "shard":
		s.start(cmd, replica("id"), number("leader"))
	case "elect":
		s.elect(number("member"), number("term"))
	case "progress":
		s.progressOf(number("member")).CaughtUp = !cmd.HasArg("behind")
	case "add":
		change(desc.AddLearner(f.Descriptor, base.NodeID(number("node"))))
		endpoint := fmt.Sprint("db", cmp.Or(number("at"), number("node")))
		f.Endpoints[base.ReplicaID(f.Descriptor.NextReplicaId-1)] = endpoint
	case "swap":
		change(desc.BeginSwap(f.Descriptor, replica("in"), replica("out")))
	case "leave-joint":
		change(desc.LeaveJoint(f.Descriptor))
	case "remove":
		change(desc.RemoveVoter(f.Descriptor, replica("id")))
	case "recover":
		change(desc.RecoverMembers(f.Descriptor, replica("survivor")))
		if cmd.HasArg("empty") {
			desc.AllowEmptySurvivor(f.Descriptor)
		}
	case "renew":
		f.Descriptor = desc.RenewMember(f.Descriptor, number("member"))
	case "retire":
		r := selfelecting.Retirement{Cluster: f.Local.Cluster, Member: number("member"), Lost: cmd.HasArg("lost")}
		s.out.WriteString("answer: ")
		s.carryOut(selfelecting.Retire(*f, r))
	case "granted":
		s.grant()
	case "down":
		var ids []int
		cmd.MaybeScanArgs(t, "ids", &ids)
		f.Down = nil
		for _, id := range ids {
			f.Down = append(f.Down, base.ReplicaID(id))
		}
	case "move":
		f.Endpoints[replica("node")] += "-moved"
	case "successor":
		f.Successor = replica("id")
	case "lease":
		f.HasLease = !cmd.HasArg("lost")
	case "pause":
		f.Descriptor.Shard.Paused = true
	case "wait":
		f.Now = f.Now.Add(time.Duration(number("s")) * time.Second)
	default:
		s.disturbStorage(t, cmd)
	}
}

func (s *story) disturbStorage(t *testing.T, cmd *datadriven.TestData) {
	switch f := &s.facts; cmd.Cmd {
	case "lose":
		if cmd.HasArg("damaged") {
			f.Local.Lost = true
		} else {
			s.lost, f.Local = f.Local, nil
		}
	case "restore":
		f.Local, f.Running = s.lost, false
	case "crash-in-start":
		f.Local, f.Claim.Exists, f.Running = nil, false, false
	case "storage":
		f.StorageError = ""
		if cmd.HasArg("error") {
			f.Local, f.StorageError = nil, "the storage agent is not attached"
		}
	default:
		t.Fatalf("unknown command %q", cmd.Cmd)
	}
}

func (s *story) start(cmd *datadriven.TestData, id base.ReplicaID, leader uint64) {
	d := desctest.InSyncShard(cmd.Input, 0 /* epoch */)
	d.Shard = &metapb.ShardSettings{Group: "kv", GroupId: 70, Election: metapb.ShardElection_SHARD_ELECTION_DATABASE}
	*s = story{facts: selfelecting.Facts{
		Descriptor:    d,
		Replica:       id,
		Leads:         !cmd.HasArg("follower"),
		HasLease:      true,
		Endpoints:     map[base.ReplicaID]string{},
		Now:           base.Instant(time.Hour),
		SingleLearner: cmd.HasArg("single-learner"),
	}}
	for _, r := range d.Replicas {
		s.facts.Endpoints[base.ReplicaID(r.ReplicaId)] = fmt.Sprint("db", r.NodeId)
	}
	if leader == 0 {
		return
	}
	d.ShardLeader = &metapb.ShardLeader{Epoch: 2, ReplicaId: leader, NodeId: leader, Endpoint: fmt.Sprint("db", leader)}
	s.facts.Local = &selfelecting.Status{Cluster: 70, Member: uint64(id), Leader: leader, Term: 2}
	for _, r := range d.Replicas {
		p := selfelecting.Progress{Member: r.ReplicaId, Voter: desc.Acknowledges(d, r), CaughtUp: true}
		s.facts.Local.Members = append(s.facts.Local.Members, p)
	}
}

func (s *story) elect(member, term uint64) {
	s.facts.Local.Leader, s.facts.Local.Term = member, term
}

func (s *story) progressOf(member uint64) *selfelecting.Progress {
	all := s.facts.Local.Members
	return &all[slices.IndexFunc(all, func(p selfelecting.Progress) bool { return p.Member == member })]
}

func (s *story) grant() {
	f := &s.facts
	if s.waiting.Action == selfelecting.Rejoin {
		f.Descriptor = desc.RenewMember(f.Descriptor, s.waiting.Member)
		s.core.OnRejoining(f.Now)
		return
	}
	disposal, reason := selfelecting.Dispose(f.Descriptor, f.Local, f.Claim.Member, true /* canKeep */)
	s.say("%s: %s", []string{"delete", "set aside", "leave"}[disposal], reason)
	f.Local = nil
}

func (s *story) run(t *testing.T) {
	for range 20 {
		if waits := s.carryOut(s.core.Next(s.facts)); waits {
			if s.core.CompletesSwap(s.facts) {
				s.say("the range stays joint")
			}
			return
		}
	}
	t.Fatalf("the steps do not end:\n%s", &s.out)
}

// carryOut takes a step, and reports whether the node has to wait afterwards.
func (s *story) carryOut(step selfelecting.Step) (waits bool) {
	switch f := &s.facts; step.Action {
	case selfelecting.Idle:
		s.say("%s", strings.TrimSuffix("idle: "+step.Reason, ": "))
		return true
	case selfelecting.Publish:
		l := step.Leader
		s.say("publish replica %d at %s, in term %d after %d recoveries",
			l.ReplicaId, l.Endpoint, l.Epoch%(1<<40), leadership.Recoveries(l.Epoch))
		f.Descriptor = desc.WithShardLeader(f.Descriptor, l)
	case selfelecting.MoveRange:
		s.say("move the range's leadership to replica %d", step.To)
		f.Leads = false
	case selfelecting.ChangeRange:
		s.say("propose %s", strings.SplitN(desc.Format(step.Descriptor), ": ", 2)[1])
		f.Descriptor = step.Descriptor
	case selfelecting.Start:
		s.startMember(step.Start)
	case selfelecting.Rejoin:
		s.say("ask the leader for a new ID for member %d", step.Member)
		s.waiting = step
		return true
	case selfelecting.Discard:
		s.say("ask the leader whether member %d is removed", f.Local.Member)
		s.waiting = step
		return true
	case selfelecting.TransferRaft:
		s.say("transfer to member %d", step.Peer.Member)
		f.Successor = 0
	default:
		s.changeMembers(step)
	}
	return false
}

func (s *story) changeMembers(step selfelecting.Step) {
	switch f := &s.facts; step.Action {
	case selfelecting.AddLearner:
		s.say("add learner %d at %s", step.Peer.Member, step.Peer.Endpoint)
		f.Local.Members = append(f.Local.Members, selfelecting.Progress{Member: step.Peer.Member})
	case selfelecting.Promote:
		s.say("promote %d", step.Peer.Member)
		s.progressOf(step.Peer.Member).Voter = true
	case selfelecting.Remove:
		s.say("remove %d", step.Member)
		f.Local.Members = slices.DeleteFunc(f.Local.Members, func(p selfelecting.Progress) bool {
			return p.Member == step.Member
		})
	case selfelecting.Renew:
		s.say("give member %d the ID %d: %s", step.Member, f.Descriptor.NextReplicaId, step.Reason)
		f.Descriptor = desc.RenewMember(f.Descriptor, step.Member)
		s.core.OnRenewed()
	}
}

func (s *story) startMember(args selfelecting.StartArgs) {
	f := &s.facts
	var voters, peers []string
	for _, p := range args.Peers {
		peers = append(peers, fmt.Sprint(p.Member, "=", p.Endpoint))
	}
	if f.Local == nil || f.Local.Member != args.Member {
		f.Local = &selfelecting.Status{Cluster: args.Cluster, Member: args.Member}
		for _, p := range args.Voters {
			voters = append(voters, strconv.FormatUint(p.Member, 10))
			f.Local.Members = append(f.Local.Members, selfelecting.Progress{Member: p.Member, Voter: true})
		}
		mode := []string{"join", "bootstrap", "recover"}[args.Mode]
		s.say("%s as member %d of cluster %d, voters %v, peers %v", mode, args.Member, args.Cluster, voters, peers)
	} else {
		s.say("start member %d again, peers %v", args.Member, peers)
	}
	f.Claim, f.Running = selfelecting.Claim{Member: args.Member, Exists: true}, true
	s.core.OnStarted(args)
}

func (s *story) say(format string, args ...any) { fmt.Fprintf(&s.out, format+"\n", args...) }
