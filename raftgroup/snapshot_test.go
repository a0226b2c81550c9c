package raftgroup

import (
	"slices"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"
)

// TestSnapshotInstallationIsOneAppend: installing a snapshot is one Append with the HardState and the replica id,
// because it replaces the whole replica. Otherwise, a crash leaves a log that does not match the state.
func TestSnapshotInstallationIsOneAppend(t *testing.T) {
	l := newLone(t, nil)
	l.step(Events{Messages: []Message{message(2, msgApp(6, 5, 10, 15, 10))}})
	eff := l.step(Events{Admin: []Admin{l.snapshot(7, 100)}})
	if len(eff.Appends) != 1 || len(eff.DropStaged) > 0 || len(eff.Messages) > 0 {
		t.Fatalf("got appends %+v, dropped snapshots %v, messages %v", eff.Appends, eff.DropStaged, sentMessages(eff))
	}
	a := eff.Appends[0]
	if a.Token != "s" || a.Snapshot.GetIndex() != 100 || a.ReplicaID != 1 || a.HardState.GetTerm() != 7 ||
		a.HardState.GetCommit() != 100 || a.Entries != nil {
		t.Fatalf("got append %+v", a)
	}
	if st, _ := l.node.loop.Status(testRange); st.First != 101 || st.Last != 100 {
		t.Errorf("got log %d..%d", st.First, st.Last)
	}
}

// TestEntriesAfterSnapshotAreWritten: the leader continues to send as soon as the snapshot is transferred, so
// later entries may arrive in the same step. They must be written. Otherwise, they are acknowledged without being in
// any log, or the HardState commits entries that a crash has lost, and Raft refuses to start.
func TestEntriesAfterSnapshotAreWritten(t *testing.T) {
	l := newLone(t, nil)
	eff := l.step(Events{
		Admin:    []Admin{l.snapshot(6, 100)},
		Messages: []Message{message(2, msgApp(6, 6, 100, 103, 102))},
	})
	if len(eff.Appends) != 2 || eff.Appends[0].Snapshot == nil || len(eff.Appends[0].Entries) != 0 ||
		len(eff.Appends[1].Entries) != 3 {
		t.Fatalf("got appends %+v", eff.Appends)
	}
	if c := eff.Appends[0].HardState.GetCommit(); c != 100 {
		t.Errorf("the installation has commit index %d, but the log ends at 100", c)
	}
	if c := eff.Appends[1].HardState.GetCommit(); c != 102 {
		t.Errorf("the entries after it have commit index %d, want 102", c)
	}
	if len(eff.Messages) > 0 {
		t.Errorf("sent before it is durable: %v", sentMessages(eff))
	}
	l.step(Events{Applied: []Applied{{Range: testRange, Index: 100, Descriptor: l.node.disk.written[testRange].desc}}})
	eff = l.step(l.durable())
	if len(eff.Applies) != 1 || len(eff.Applies[0].Entries) != 2 {
		t.Errorf("got entries to apply %+v, want 101 and 102", eff.Applies)
	}
	if st, _ := l.node.loop.Status(testRange); st.First != 101 || st.Last != 103 {
		t.Errorf("got log %d..%d", st.First, st.Last)
	}
}

// TestChangesBeforeSnapshotAreNotAppliedAgain: when a snapshot is installed, earlier entries may still be in the state
// machine, including a membership change. Raft already has the snapshot's configuration. Otherwise, the change is
// applied to it a second time, and Raft panics or uses another majority than its peers.
func TestChangesBeforeSnapshotAreNotAppliedAgain(t *testing.T) {
	l := newLone(t, nil)
	next, cc := l.addLearner(4)
	m := msgApp(6, 5, 10, 11, 11)
	m.Entries[0].Type = raftpb.EntryConfChangeV2.Enum()
	l.step(Events{Messages: []Message{message(2, m)}})
	if eff := l.step(l.durable()); len(eff.Applies) != 1 {
		t.Fatalf("got entries to apply %v", eff.Applies)
	}
	a := l.snapshot(6, 100)
	over := descriptor(testRange, 1, 2, 3) // the learner was added and removed
	over.Generation, over.NextReplicaId = 3, 5
	l.node.staged["s"].desc = over
	l.step(Events{Admin: []Admin{a}})
	l.step(Events{Applied: []Applied{
		{Range: testRange, Index: 11, Descriptor: next, Changes: []*raftpb.ConfChangeV2{cc}},
		{Range: testRange, Index: 100, Descriptor: over},
	}})
	l.step(l.durable())
	st, _ := l.node.loop.Status(testRange)
	if cs := l.node.loop.groups[testRange].rawNode.Status().Config; st.Applied != 100 ||
		st.Descriptor != over || len(cs.Learners) > 0 {
		t.Fatalf("got status %+v, configuration %s", st, cs)
	}
}

// TestUnwantedSnapshotsAreDropped: snapshots that Raft does not install are dropped: one below the commit index, one of
// a former leader, a second one in the same step, and one for a removed replica.
func TestUnwantedSnapshotsAreDropped(t *testing.T) {
	for name, make := range map[string]func(l *loneLoop) []Admin{
		"behind": func(l *loneLoop) []Admin { return []Admin{l.snapshot(6, 10)} },
		"of a former leader": func(l *loneLoop) []Admin {
			l.step(Events{Messages: []Message{message(3, msgHeartbeat(8))}})
			return []Admin{l.snapshot(7, 100)}
		},
		"for an older replica": func(l *loneLoop) []Admin {
			a := l.snapshot(6, 100)
			a.Received.Message.ToReplica = 0
			return []Admin{a}
		},
		"of a replica that was removed": func(l *loneLoop) []Admin {
			d := descriptor(testRange, 1, 3)
			d.NextReplicaId, d.Replicas[1].ReplicaId = 4, 3
			l.node.disk.written[testRange].desc = d
			l.restart()
			return []Admin{l.snapshot(6, 100)}
		},
	} {
		t.Run(name, func(t *testing.T) {
			l := newLone(t, nil)
			eff := l.step(Events{Admin: make(l)})
			if !slices.Equal(eff.DropStaged, []string{"s"}) {
				t.Errorf("got dropped snapshots %v, appends %+v", eff.DropStaged, eff.Appends)
			}
			for _, a := range eff.Appends {
				if a.Snapshot != nil {
					t.Errorf("the snapshot was installed: %+v", a)
				}
			}
		})
	}
	t.Run("second in a step", func(t *testing.T) {
		l := newLone(t, nil)
		first, second := l.snapshot(6, 100), l.snapshot(6, 110)
		second.Received.Token = "t"
		eff := l.step(Events{Admin: []Admin{first, second}})
		if !slices.Equal(eff.DropStaged, []string{"t"}) || len(eff.Appends) != 1 || eff.Appends[0].Token != "s" {
			t.Errorf("got dropped snapshots %v, appends %+v", eff.DropStaged, eff.Appends)
		}
	})
	t.Run("without data", func(t *testing.T) {
		l := newLone(t, nil)
		m := l.snapshot(6, 100).Received.Message
		if eff := l.step(Events{Messages: []Message{m}}); len(eff.Appends)+len(eff.Messages)+len(eff.DropStaged) > 0 {
			t.Errorf("MsgSnap without data: got appends %+v, messages %v", eff.Appends, sentMessages(eff))
		}
	})
}

// behind makes replica 2 reject the entries after prev. Its log ends before this one's start, so it needs a snapshot.
func (l *loneLoop) behind(term, prev uint64) *Effects {
	return l.step(Events{Messages: []Message{message(2, &raftpb.Message{
		Type:       raftpb.MsgAppResp.Enum(),
		Term:       new(term),
		Index:      new(prev),
		Reject:     new(true),
		RejectHint: new(uint64(10)),
		LogTerm:    new(uint64(4)),
	})}})
}

// TestOneSnapshotAtATimePerReplica: a replica gets only one snapshot at a time. The next one can start after the first
// has ended.
func TestOneSnapshotAtATimePerReplica(t *testing.T) {
	l := newLone(t, nil)
	l.elect()
	l.step(Events{Messages: []Message{message(3, msgAppResp(6, 11))}})
	l.step(Events{Applied: []Applied{{Range: testRange, Index: 11}}})
	eff := l.behind(6, 10)
	if len(eff.SendSnapshot) != 1 || len(eff.Messages) > 0 ||
		eff.SendSnapshot[0].Message.Raft.GetSnapshot().GetMetadata().GetIndex() != 11 {
		t.Fatalf("got snapshots to send %+v, messages %v", eff.SendSnapshot, sentMessages(eff))
	}
	eff = l.behind(6, 10)
	if len(eff.SendSnapshot) > 0 {
		t.Fatalf("while one is being sent: got snapshots to send %+v", eff.SendSnapshot)
	}
	// Another replica leads for a while. Then Raft no longer knows about the snapshot.
	l.step(Events{Messages: []Message{message(3, msgHeartbeat(7))}})
	l.step(l.durable())
	l.step(Events{Admin: []Admin{{Range: testRange, Campaign: true}}})
	l.step(Events{
		Messages: []Message{message(3, &raftpb.Message{Type: raftpb.MsgPreVoteResp.Enum(), Term: new(uint64(8))})},
	})
	l.step(l.durable())
	l.step(Events{
		Messages: []Message{message(3, &raftpb.Message{Type: raftpb.MsgVoteResp.Enum(), Term: new(uint64(8))})},
	})
	l.step(l.durable())
	eff = l.behind(8, 11)
	if len(eff.SendSnapshot) > 0 {
		t.Fatalf("leader again while the first snapshot is being sent: got snapshots to send %+v", eff.SendSnapshot)
	}
	l.step(Events{Admin: []Admin{{Range: testRange, Sent: &SnapshotSent{To: 2}}}})
	eff = l.step(Events{
		Messages: []Message{message(2, &raftpb.Message{Type: raftpb.MsgHeartbeatResp.Enum(), Term: new(uint64(8))})},
	})
	if len(eff.SendSnapshot) != 1 {
		t.Fatalf("after the first one has ended: got snapshots to send %+v, messages %v",
			eff.SendSnapshot, sentMessages(eff))
	}
}

// keeping returns a leader that keeps 4 applied entries. Its log ends at the given index, committed with replica 2.
func keeping(t *testing.T, last uint64) (*loneLoop, *TruncatedState) {
	l := newLone(t, func(c *Config) { c.LogKeepEntries, c.LogKeepBytes = 4, 1<<30 })
	l.lead()
	for i := uint64(12); i <= last; i++ {
		l.propose(i)
	}
	return l, truncation(l.commit(last))
}

func truncation(eff *Effects) *TruncatedState {
	for _, a := range eff.Appends {
		if a.Truncate != nil {
			return a.Truncate
		}
	}
	return nil
}

// TestLogIsTruncatedOnlyUpToAppliedIndex: the log is truncated only up to the applied index. Otherwise, after a crash,
// the state may be older than the start of the log.
func TestLogIsTruncatedOnlyUpToAppliedIndex(t *testing.T) {
	l := newLone(t, func(c *Config) { c.LogKeepEntries, c.LogKeepBytes = 4, 1 })
	if eff := l.step(Events{Messages: []Message{message(2, msgApp(6, 5, 10, 40, 40))}}); truncation(eff) != nil {
		t.Fatalf("after the append: got truncation %+v", truncation(eff))
	}
	// Committed, but not applied.
	if eff := l.step(l.durable()); truncation(eff) != nil || len(eff.Applies) != 1 {
		t.Fatalf("before entries %v are applied: got truncation %+v", eff.Applies, truncation(eff))
	}
	for applied := uint64(11); applied <= 40; applied++ {
		eff := l.step(Events{Applied: []Applied{{Range: testRange, Index: applied}}})
		if tr := truncation(eff); tr != nil && (tr.Index > applied || tr.Term != 6) {
			t.Fatalf("got truncation %+v with applied index %d", tr, applied)
		}
	}
	if st, _ := l.node.loop.Status(testRange); st.First <= 11 || st.First > 41 {
		t.Fatalf("the log starts at %d", st.First)
	}
}

// TestTruncationWaitsForFollowers: a leader keeps entries that reachable followers still need, up to four times the
// limit. Silent followers do not count.
func TestTruncationWaitsForFollowers(t *testing.T) {
	if _, tr := keeping(t, 19); tr == nil || tr.Index != 15 {
		t.Errorf("with replica 3 silent: got %+v, want 15", tr)
	}
	l, _ := keeping(t, 11)
	l.step(Events{Messages: []Message{message(3, msgAppResp(6, 11))}})
	more := func(last uint64) *TruncatedState {
		st, _ := l.node.loop.Status(testRange)
		for i := st.Last + 1; i <= last; i++ {
			l.propose(i)
		}
		return truncation(l.commit(last))
	}
	if tr := more(24); tr == nil || tr.Index != 11 {
		t.Errorf("with replica 3 at 11: got %+v, want 11", tr)
	}
	if tr := more(35); tr == nil || tr.Index != 19 {
		t.Errorf("with replica 3 too far behind: got %+v, want 19, which is four times the limit", tr)
	}
	// Raft resets the activity of followers at each quorum check, which is one tick. A follower that has just responded
	// is still reachable.
	l, _ = keeping(t, 11)
	for range 2 * ElectionTicks {
		l.world.now = l.world.now.Add(TickInterval)
		resp := &raftpb.Message{Type: raftpb.MsgHeartbeatResp.Enum(), Term: new(uint64(6))}
		l.step(Events{
			Messages: []Message{message(3, resp), message(2, &raftpb.Message{Type: resp.Type, Term: resp.Term})},
		})
		st, _ := l.node.loop.Status(testRange)
		if len(st.Progress) != 3 || !st.Progress[2].Recent {
			t.Fatalf("a responding replica is not reachable: %+v", st.Progress)
		}
	}
	l.world.now = l.world.now.Add(2 * time.Second)
	l.step(Events{Messages: []Message{message(2, msgAppResp(6, 11))}})
	if st, _ := l.node.loop.Status(testRange); st.Progress[2].Recent {
		t.Errorf("a silent replica is reachable: %+v", st.Progress)
	}
}
