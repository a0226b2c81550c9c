package leadership_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// TestStories takes one replica of a shard with an in-sync set through the dialogues in testdata. After each command,
// the replica takes steps until it has to wait. Its proposals commit at once, and failover_after is 1.5 s.
//
//	start id=N [new] [follower] [paused] [accept-loss] [min=N] [restarted]
//	                                               replica N is elected; the input lists all replicas
//	elect [after=N]                                it is elected again, perhaps after an epoch of replica N
//	held id=N [offset=N] [partial] [rolled-back] [error]
//	                                               a copy answers Fence
//	return                                         Lead, Confirm or Follow returns
//	peer id=N [caught-up] [stalled] [silent] [crashed]
//	leave id=N                                     a copy is about to stop
//	slow id=N ms=N own=N                           a copy reports a slow disk; own is the leader's time in ms
//	lease [lost]
//	policy min=N
//	wait ms=N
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
	core    leadership.Copy
	facts   leadership.Facts
	waiting leadership.Step
	out     strings.Builder
}

func (s *story) do(t *testing.T, cmd *datadriven.TestData) {
	number := func(key string) (n uint64) {
		cmd.MaybeScanArgs(t, key, &n)
		return n
	}
	f, id := &s.facts, base.ReplicaID(number("id"))
	switch cmd.Cmd {
	case "start":
		d := desctest.InSyncShard(cmd.Input, 7)
		d.Shard.MinCopies = uint32(number("min"))
		d.Shard.Paused, d.Shard.AcceptLoss = cmd.HasArg("paused"), cmd.HasArg("accept-loss")
		*s = story{facts: leadership.Facts{
			Descriptor:    d,
			Replica:       id,
			Term:          8,
			Leads:         true,
			HasLease:      true,
			Now:           base.Instant(time.Hour),
			FailoverAfter: 1500 * time.Millisecond,
			Peers:         map[base.ReplicaID]leadership.Peer{},
		}}
		if !cmd.HasArg("restarted") { // the copy has joined the set since its storage started
			before := desc.Clone(d)
			desc.Replica(before, id).Sync = desc.Joining
			s.core.Next(leadership.Facts{Descriptor: before, Replica: id})
		}
		if cmd.HasArg("new") {
			d.ShardLeader = nil
		}
		if cmd.HasArg("follower") {
			f.Term, f.Leads = 7, false
		}
	case "elect":
		if leader := number("after"); leader != 0 {
			f.Descriptor = desc.WithShardLeader(f.Descriptor, &metapb.ShardLeader{Epoch: f.Term + 1, ReplicaId: leader})
		}
		f.Term += 2
	case "held":
		if at := (leadership.Position{Offset: number("offset")}); cmd.HasArg("error") {
			s.core.OnOwnFenceFailed(f.Term)
		} else {
			held := leadership.Held{Position: at, Whole: !cmd.HasArg("partial"), RolledBack: cmd.HasArg("rolled-back")}
			s.core.OnHeld(f.Term, id, held)
		}
	case "return":
		s.finishCall(t)
	case "peer":
		f.Peers[id] = leadership.Peer{
			Silent:      cmd.HasArg("silent") || cmd.HasArg("crashed"),
			SilentSince: f.Now,
			Crashed:     cmd.HasArg("crashed"),
			CaughtUp:    cmd.HasArg("caught-up"),
			Stalled:     cmd.HasArg("stalled"),
		}
	case "leave":
		f.LeaveReason = "it is about to stop"
		s.core.OnLeaveRequested(id, f.LeaveReason, f.Now)
	case "slow":
		ms := func(name string) time.Duration { return time.Duration(number(name)) * time.Millisecond }
		s.core.OnSlowDisk(id, ms("ms"), ms("own"), f.Now)
	case "lease":
		f.HasLease = !cmd.HasArg("lost")
	case "policy":
		f.Policy = &metapb.PlacementPolicy{MinCopies: uint32(number("min"))}
	case "wait":
		s.wait(time.Duration(number("ms")) * time.Millisecond)
	default:
		t.Fatalf("unknown command %q", cmd.Cmd)
	}
}

func (s *story) finishCall(t *testing.T) {
	switch s.waiting.Action {
	case leadership.Lead:
		s.core.OnLeading(s.waiting.Epoch, s.facts.Descriptor.Generation)
	case leadership.Confirm:
		s.core.OnConfirmed(s.waiting.Epoch, s.facts.Descriptor.Generation)
	case leadership.Follow:
		s.core.OnFollowing(s.waiting.Epoch)
	default:
		t.Fatalf("no call is waiting:\n%+v", s.waiting)
	}
}

// wait advances the clock from one scheduled review to the next, and stops early if the set has to change.
func (s *story) wait(d time.Duration) {
	start := s.facts.Now
	for at := s.core.ReviewAt(); at != 0 && at <= start.Add(d); at = s.core.ReviewAt() {
		s.facts.Now = at
		if s.core.Review(s.facts).Action != leadership.Idle {
			fmt.Fprintf(&s.out, "after %s:\n", at.Sub(start))
			return
		}
	}
	s.facts.Now = start.Add(d)
}

func (s *story) run(t *testing.T) {
	for f := &s.facts; ; {
		var err error
		step := s.core.Next(*f)
		switch step.Action {
		case leadership.Propose:
			var out []uint64
			for _, id := range step.Replicas {
				out = append(out, uint64(id))
			}
			f.Descriptor, err = desc.OpenEpoch(f.Descriptor, step.Leader, out)
		case leadership.Change:
			settings := desc.Clone(f.Descriptor).Shard
			if step.Change.MinCopies != nil {
				settings.MinCopies = *step.Change.MinCopies
			}
			f.Descriptor, err = desc.ChangeCopies(f.Descriptor, settings, step.Change.Replicas...)
		case leadership.Promote:
			f.Descriptor = step.Descriptor
		default:
			s.waiting = step
			s.print(step)
			return
		}
		if err != nil {
			t.Fatalf("the step %+v is refused: %v", step, err)
		}
		s.print(step)
	}
}

func (s *story) print(step leadership.Step) {
	_, replicas, _ := strings.Cut(desc.Format(s.facts.Descriptor), ": ")
	replicas, _, _ = strings.Cut(replicas, " next")
	fmt.Fprintln(&s.out, map[leadership.Action]string{
		leadership.Idle:     "idle",
		leadership.Fence:    fmt.Sprintf("fence %d", step.Replicas),
		leadership.Propose:  "open " + replicas,
		leadership.Change:   "commit " + replicas,
		leadership.Promote:  "commit " + replicas,
		leadership.Lead:     "lead",
		leadership.Confirm:  "confirm",
		leadership.Transfer: fmt.Sprintf("transfer to %d", step.To),
		leadership.Follow:   "follow",
		leadership.Leave:    "ask to leave",
	}[step.Action])
	if step.Reason != "" && step.Action != leadership.Fence {
		fmt.Fprintln(&s.out, " ", step.Reason)
	}
}
