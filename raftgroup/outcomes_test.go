package raftgroup

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/internal/base"
)

// proposalOutcomes returns the outcome of each proposal, in order.
func proposalOutcomes(failed []Failed) (out []string) {
	for _, f := range failed {
		kind := "?"
		switch {
		case errors.As(f.Err, new(*base.NotLeader)):
			kind = "not leader"
		case errors.As(f.Err, new(*base.Throttled)):
			kind = "throttled"
		case errors.As(f.Err, new(*base.Ambiguous)):
			kind = "ambiguous"
		case errors.As(f.Err, new(*base.RangeMoved)):
			kind = "moved"
		}
		out = append(out, fmt.Sprint(f.ID.Seq, " ", kind))
	}
	return out
}

// TestOnlyUnknownOutcomesAreAmbiguous: a proposal with an unknown outcome is reported as ambiguous, one with a certain
// outcome is not. Otherwise, an applied write could be reported as failed and be repeated, or a failed one could never
// be retried.
func TestOnlyUnknownOutcomesAreAmbiguous(t *testing.T) {
	led := func(t *testing.T) *loneLoop {
		l := newLone(t, nil)
		l.lead()
		for seq := uint64(12); seq <= 14; seq++ {
			if f := l.propose(seq).Failed; len(f) > 0 {
				t.Fatal(f)
			}
		}
		return l
	}
	t.Run("another entry is committed at the same index", func(t *testing.T) {
		l := led(t)
		eff := l.step(Events{Messages: []Message{message(3, msgHeartbeat(7))}})
		if st, _ := l.node.loop.Status(testRange); st.Role != Follower || len(eff.Failed) > 0 {
			t.Fatalf("got outcomes %v after the loss of leadership, want none yet", proposalOutcomes(eff.Failed))
		}
		// The new leader has entry 12, and other entries at 13 and 14.
		eff = l.step(Events{Messages: []Message{message(3, msgApp(7, 6, 12, 14, 12))}})
		if len(eff.Failed) > 0 {
			t.Fatalf("got outcomes %v after overwriting the entries here, want none yet", proposalOutcomes(eff.Failed))
		}
		eff = l.step(l.durable()) // 12 is committed; its response follows when it is applied
		if len(eff.Applies) != 1 || len(eff.Failed) > 0 {
			t.Fatalf("got %d entries to apply, outcomes %v", len(eff.Applies), proposalOutcomes(eff.Failed))
		}
		eff = l.step(Events{Messages: []Message{message(3, msgApp(7, 7, 14, 14, 14))}})
		if got := proposalOutcomes(eff.Failed); !slices.Equal(got, []string{"13 not leader", "14 not leader"}) {
			t.Fatalf("got outcomes %v after other entries were committed", got)
		}
		var nl *base.NotLeader
		errors.As(eff.Failed[0].Err, &nl)
		if nl.HintNode != 3 || nl.HintReplica != 3 {
			t.Errorf("got hint %+v", nl)
		}
	})
	t.Run("an entry of a later term is committed before the index", func(t *testing.T) {
		l := led(t)
		eff := l.step(Events{Messages: []Message{message(3, msgApp(7, 6, 12, 13, 13))}}) // the log now ends at 13
		got := append(proposalOutcomes(eff.Failed), proposalOutcomes(l.step(l.durable()).Failed)...)
		if !slices.Equal(got, []string{"13 not leader", "14 not leader"}) {
			t.Fatalf("got outcomes %v, want 13 and 14 to fail", got)
		}
	})
	t.Run("a snapshot replaces the entries", func(t *testing.T) {
		l := led(t)
		eff := l.step(Events{Admin: []Admin{l.snapshot(7, 100)}})
		if got := proposalOutcomes(eff.Failed); !slices.Equal(got, []string{
			"12 ambiguous", "13 ambiguous", "14 ambiguous",
		}) {
			t.Fatal(got)
		}
	})
	t.Run("the replica is removed", func(t *testing.T) {
		l := led(t)
		eff := l.step(Events{
			Messages: []Message{{Range: testRange, FromNode: 2, FromReplica: 2, ToReplica: 1, StaleReplica: 5}},
		})
		if got := proposalOutcomes(eff.Failed); !slices.Equal(got, []string{
			"12 ambiguous", "13 ambiguous", "14 ambiguous",
		}) {
			t.Fatal(got)
		}
	})
	t.Run("leadership is being transferred", func(t *testing.T) {
		l := led(t)
		l.step(Events{Admin: []Admin{{Range: testRange, Transfer: 2}}})
		if got := proposalOutcomes(l.propose(15).Failed); !slices.Equal(got, []string{"15 throttled"}) {
			t.Fatal(got)
		}
	})
	t.Run("too many uncommitted entries", func(t *testing.T) {
		l := newLone(t, func(c *Config) { c.MaxUncommittedBytes = 100 })
		l.lead()
		var all []string
		for seq := range uint64(10) {
			all = append(all, proposalOutcomes(l.propose(seq).Failed)...)
		}
		if len(all) == 0 || len(all) == 10 || all[len(all)-1] != "9 throttled" {
			t.Fatal(all)
		}
		l.commit(11 + uint64(10-len(all)))
		if got := proposalOutcomes(l.propose(10).Failed); len(got) > 0 {
			t.Fatalf("got outcomes %v although there is space again", got)
		}
	})
	t.Run("no replica, or not the leader", func(t *testing.T) {
		l := newLone(t, nil)
		eff := l.step(Events{
			Proposals: []Proposal{{Range: 99, ID: ProposalID{1, 1}}, {Range: testRange, ID: ProposalID{1, 2}}},
		})
		if got := proposalOutcomes(eff.Failed); !slices.Equal(got, []string{"1 moved", "2 not leader"}) {
			t.Fatal(got)
		}
	})
	t.Run("a change that Raft rejects", func(t *testing.T) {
		l := led(t)
		leave := &raftpb.ConfChangeV2{} // without a joint configuration
		eff := l.step(Events{Proposals: []Proposal{
			{Range: testRange, ID: ProposalID{1, 20}},
			{Range: testRange, ID: ProposalID{1, 21}, Change: leave},
			{Range: testRange, ID: ProposalID{1, 22}},
		}})
		if got := proposalOutcomes(eff.Failed); !slices.Equal(got, []string{"21 throttled"}) {
			t.Fatal(got)
		}
	})
}

// TestProposalsSurviveLossOfLeadership: the table of proposals keeps undecided ones in log order, also over two
// leaderships.
func TestProposalsSurviveLossOfLeadership(t *testing.T) {
	var p proposals
	for _, x := range []appendedProposal{
		{10, 5, ProposalID{1, 1}},
		{11, 5, ProposalID{1, 2}},
		{12, 5, ProposalID{1, 3}},
		{11, 7, ProposalID{1, 4}},
	} {
		p.insert(x)
	}
	refused := func() error { return &base.NotLeader{} }
	terms := map[uint64]uint64{10: 5, 11: 8, 12: 8}
	at := func(i uint64) (uint64, error) { return terms[i], nil }
	got := proposalOutcomes(p.onCommitted(11, at, refused, nil))
	if !slices.Equal(got, []string{"2 not leader", "4 not leader"}) {
		t.Errorf("committed up to 11: got outcomes %v", got)
	}
	if got := proposalOutcomes(p.onCommitted(12, at, refused, nil)); !slices.Equal(got, []string{"3 not leader"}) ||
		len(p.appended) > 0 {
		t.Errorf("committed up to 12: got outcomes %v; left: %v", got, p.appended)
	}
}

// TestProposalsOfStepAreOneAppend: all proposals to a range in a step are one append, and one message to each follower.
func TestProposalsOfStepAreOneAppend(t *testing.T) {
	l := newLone(t, nil)
	l.lead()
	var ps []Proposal
	for i := range uint64(20) {
		ps = append(ps, Proposal{Range: testRange, ID: ProposalID{1, i}, Data: []byte{byte(i)}})
	}
	eff := l.step(Events{Proposals: ps})
	if len(eff.Appends) != 1 || len(eff.Appends[0].Entries) != 1 ||
		!slices.Equal(sentMessages(eff), []string{"MsgApp to 2"}) {
		t.Fatalf("got %d appends, and messages %v", len(eff.Appends), sentMessages(eff))
	}
	commands := commandsOf(eff.Appends[0].Entries[0], nil)
	if len(commands) != len(ps) {
		t.Fatalf("got %d commands, want %d", len(commands), len(ps))
	}
	for i, c := range commands {
		if c.ID != ps[i].ID || c.Data[0] != byte(i) {
			t.Fatalf("command %d: got %v, want %v", i, c, ps[i])
		}
	}
}

func read(ids ...ReadID) (ev Events) {
	for _, id := range ids {
		ev.Reads = append(ev.Reads, Read{testRange, id})
	}
	return ev
}

// answers returns the outcome of each read.
func (l *loneLoop) answers(eff *Effects) (out []string) {
	for _, r := range eff.ReadsReady {
		end := "ready"
		if r.Err != nil {
			end = "refused"
			if !errors.As(r.Err, new(*base.NotLeader)) {
				l.t.Errorf("read %d: got error %v", r.ID, r.Err)
			}
		}
		out = append(out, fmt.Sprint(r.ID, " ", end))
	}
	return out
}

// ack is a response to a leader's heartbeat that confirms its leadership.
func ack(eff *Effects) Events {
	for _, m := range eff.Messages {
		if m.Raft.GetType() == raftpb.MsgHeartbeat && m.ToReplica == 2 {
			return Events{Messages: []Message{message(2, &raftpb.Message{
				Type: raftpb.MsgHeartbeatResp.Enum(), Term: new(uint64(6)), Context: m.Raft.Context,
			})}}
		}
	}
	return Events{}
}

// TestReadsSeeCommittedEntries: a read gets its response when a majority has confirmed this leader after the read
// arrived, and everything committed at that time is applied here. Otherwise, it may miss an acknowledged write.
func TestReadsSeeCommittedEntries(t *testing.T) {
	l := newLone(t, nil)
	l.lead()
	l.propose(12)
	l.step(l.durable())
	l.step(Events{Messages: []Message{message(2, msgAppResp(6, 12))}}) // 12 is committed, but not applied
	eff := l.step(read(1, 2))
	if got := l.answers(eff); len(got) > 0 {
		t.Fatalf("got messages %v before the heartbeat", got)
	}
	eff = l.step(ack(eff))
	if len(eff.ReadsReady) > 0 {
		t.Fatalf("got responses %v before entry 12 is applied", l.answers(eff))
	}
	eff = l.step(Events{Applied: []Applied{{Range: testRange, Index: 12}}})
	if got := l.answers(eff); !slices.Equal(got, []string{"1 ready", "2 ready"}) {
		t.Fatal(got)
	}
}

// TestNewLeaderReadsAfterItsFirstEntry: a new leader does not know the commit index until it has applied an entry
// of its own term. Otherwise, it serves a read from before the last write.
func TestNewLeaderReadsAfterItsFirstEntry(t *testing.T) {
	l := newLone(t, nil)
	l.elect()
	eff := l.step(read(1))
	for _, m := range eff.Messages {
		if m.Raft.GetType() == raftpb.MsgHeartbeat {
			t.Fatalf("got messages %v before the first entry is applied", sentMessages(eff))
		}
	}
	l.step(Events{Messages: []Message{message(2, msgAppResp(6, 11))}})
	eff = l.step(Events{Applied: []Applied{{Range: testRange, Index: 11}}})
	eff = l.step(ack(eff))
	if !slices.Equal(l.answers(eff), []string{"1 ready"}) {
		t.Fatal(l.answers(eff))
	}
	// With a single voter, Raft would respond at once. The read has to wait as well.
	l = newLone(t, nil)
	l.node.disk.written[testRange].desc = descriptor(testRange, 1)
	l.restart()
	l.step(Events{Admin: []Admin{{Range: testRange, Campaign: true}}})
	l.step(l.durable())
	ask := message(4, &raftpb.Message{
		Type:    raftpb.MsgReadIndex.Enum(),
		Entries: []*raftpb.Entry{{Data: []byte("of a learner")}},
	})
	ev := read(1)
	ev.Messages = []Message{ask}
	eff = l.step(ev)
	if len(eff.ReadsReady)+len(eff.Messages) > 0 {
		t.Fatalf("before the first entry is applied: got responses %v, messages %v", l.answers(eff), sentMessages(eff))
	}
	l.step(l.durable())
	eff = l.step(Events{
		Applied: []Applied{{Range: testRange, Index: 11}},
	})
	if !slices.Equal(l.answers(eff), []string{"1 ready"}) {
		t.Fatal(l.answers(eff))
	}
}

// TestReadsShareConfirmations: the number of pending confirmations is limited, and reads that arrive in the meantime
// share the next one.
func TestReadsShareConfirmations(t *testing.T) {
	l := newLone(t, nil)
	l.lead()
	asked, all := 0, []string{}
	var last *Effects
	for id := range ReadID(100) {
		eff := l.step(read(id))
		all = append(all, l.answers(eff)...)
		if ev := ack(eff); len(ev.Messages) > 0 {
			asked, last = asked+1, &Effects{Messages: slices.Clone(eff.Messages)}
		}
	}
	if asked != maxReadRounds || len(all) > 0 {
		t.Fatalf("got %d confirmations, and responses %v", asked, all)
	}
	eff := l.step(ack(last))
	all = l.answers(eff)
	eff = l.step(ack(eff))
	if len(all) != maxReadRounds || len(eff.ReadsReady) != 100-maxReadRounds {
		t.Fatalf("got %d, then %d of 100 responses", len(all), len(eff.ReadsReady))
	}
}

// TestEveryReadEnds: every read ends: when the term or the leader changes, when there is no response, when its index is
// not applied in time, and when its replica is removed.
func TestEveryReadEnds(t *testing.T) {
	follower := func(t *testing.T) *loneLoop {
		l := newLone(t, nil)
		l.step(Events{Messages: []Message{message(2, msgApp(6, 5, 10, 11, 10))}})
		l.step(l.durable())
		return l
	}
	refused := []string{"1 refused"}
	for name, do := range map[string]func(l *loneLoop) *Effects{
		"no leader": func(l *loneLoop) *Effects { l.restart(); return l.step(read(1)) },
		"other leader": func(l *loneLoop) *Effects {
			l.step(read(1))
			return l.step(Events{Messages: []Message{message(3, msgHeartbeat(7))}})
		},
		"leader is forgotten": func(l *loneLoop) *Effects {
			l.world.now = l.world.now.Add(time.Second)
			l.step(read(1))
			return l.step(Events{Messages: []Message{message(3, msgPreVote(7, 6, 11))}})
		},
		"no response": func(l *loneLoop) *Effects {
			eff := l.step(read(1))
			for end := l.world.now.Add(2 * time.Second); len(eff.ReadsReady) == 0 && l.world.now < end; {
				l.world.now = l.world.now.Add(TickInterval)
				eff = l.step(Events{Messages: []Message{message(2, msgHeartbeat(6))}})
			}
			return eff
		},
		"not applied": func(l *loneLoop) *Effects {
			eff := l.step(read(1))
			l.step(Events{Messages: []Message{message(2, &raftpb.Message{
				Type:    raftpb.MsgReadIndexResp.Enum(),
				Term:    new(uint64(6)),
				Index:   new(uint64(11)),
				Entries: eff.Messages[0].Raft.Entries,
			})}})
			l.world.now = l.world.now.Add(base.RequestTimeout - TickInterval)
			eff = l.step(Events{Messages: []Message{message(2, msgHeartbeat(6))}})
			if len(eff.ReadsReady) > 0 {
				l.t.Fatal("the read ended too early")
			}
			l.world.now = l.world.now.Add(2 * TickInterval)
			return l.step(Events{})
		},
		"replica is removed": func(l *loneLoop) *Effects {
			l.step(read(1))
			return l.step(Events{
				Messages: []Message{{Range: testRange, FromNode: 2, FromReplica: 2, ToReplica: 1, StaleReplica: 5}},
			})
		},
	} {
		t.Run(name, func(t *testing.T) {
			l := follower(t)
			if got := l.answers(do(l)); !slices.Equal(got, refused) {
				t.Errorf("got outcomes %v", got)
			}
			if g := l.node.loop.groups[testRange]; g != nil && len(g.reads.rounds)+len(g.reads.waiting) > 0 {
				t.Errorf("got reads %+v left, want none", g.reads)
			}
		})
	}
}

// TestFollowerVotesOnlyWithoutLeader: a follower refuses its vote while it hears a leader, and grants it at once after
// an election timeout without one.
func TestFollowerVotesOnlyWithoutLeader(t *testing.T) {
	l := newLone(t, nil)
	l.step(Events{Messages: []Message{message(2, msgApp(6, 5, 10, 11, 10))}})
	l.step(l.durable())
	ask := Events{Messages: []Message{message(3, msgPreVote(7, 6, 11))}}
	l.world.now = l.world.now.Add(time.Second - 1)
	if eff := l.step(ask); len(eff.Messages) > 0 {
		t.Fatalf("got messages %v shortly after a heartbeat", sentMessages(eff))
	}
	l.world.now++
	if eff := l.step(ask); !slices.Equal(sentMessages(eff), []string{"MsgPreVoteResp to 3"}) ||
		eff.Messages[0].Raft.GetReject() {
		t.Fatalf("got messages %v a second after the last heartbeat", sentMessages(eff))
	}
}

// TestReplicaWaitsAfterGrantingVote: a replica that has granted a vote waits for an election timeout. Otherwise, it
// campaigns against the leader that it has just elected.
func TestReplicaWaitsAfterGrantingVote(t *testing.T) {
	l := newLone(t, nil)
	l.world.now = l.node.loop.timers.next() - 1
	l.step(Events{Messages: []Message{message(2, msgVote(6, 5, 10))}})
	if eff := l.step(l.durable()); !slices.Equal(sentMessages(eff), []string{"MsgVoteResp to 2"}) {
		t.Fatal(sentMessages(eff))
	}
	granted := l.world.now
	for l.world.now < granted.Add(time.Second) {
		eff := l.step(Events{})
		if len(eff.Messages) > 0 {
			t.Fatalf("got messages %[2]v only %[1]s after the vote", l.world.now.Sub(granted), sentMessages(eff))
		}
		l.world.now = eff.Wake
	}
	if l.world.now >= granted.Add(2*time.Second) {
		t.Errorf("waited %s", l.world.now.Sub(granted))
	}
	if eff := l.step(Events{}); !slices.Equal(sentMessages(eff), []string{"MsgPreVote to 2", "MsgPreVote to 3"}) {
		t.Errorf("got messages %v after the timeout", sentMessages(eff))
	}
}
