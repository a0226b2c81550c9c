package raftgroup

import (
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// stepSnapshot passes a received snapshot to Raft. If Raft rejects it, its data is dropped.
func (l *Loop) stepSnapshot(r *ReceivedSnapshot) {
	m := &r.Message
	g := l.resolveRecipient(l.group(m.Range), m)
	if g == nil || g.staged != nil || m.Raft.GetType() != raftpb.MsgSnap {
		l.effects.DropStaged = append(l.effects.DropStaged, r.Token)
		return
	}
	l.recordContact(g, m)
	g.staged = r
	_ = g.rawNode.Step(m.Raft)
	l.markReady(g)
}

// emitInstall emits the Append that installs the staged snapshot. The snapshot replaces all unreplicated state of the
// replica, so the Append always contains a HardState and the ReplicaID. If entries follow the snapshot, it returns the
// HardState to write together with them: a commit index that covers those entries must not become durable before they
// do.
func (l *Loop) emitInstall(g *group, snap *raftpb.Snapshot, hard *raftpb.HardState) (rest *raftpb.HardState) {
	meta := snap.GetMetadata()
	assert.That(g.staged != nil && g.staged.Message.Raft.GetSnapshot().GetMetadata().GetIndex() == meta.GetIndex(),
		"%s: raft installs a snapshot at %d that was not received", g.id, meta.GetIndex())
	if hard == nil {
		hard = g.log.hardState
	}
	if hard.GetCommit() > meta.GetIndex() {
		rest = hard
		hard = &raftpb.HardState{Term: hard.Term, Vote: hard.Vote, Commit: new(meta.GetIndex())}
	}
	l.effects.Appends = append(l.effects.Appends, Append{
		Range: g.id, ReplicaID: g.replica, Snapshot: meta, Token: g.staged.Token, HardState: hard,
	})
	g.idUnwritten, g.staged = false, nil
	g.log.reset(meta)
	l.effects.Failed = g.proposals.failAmbiguous(errReplaced, l.effects.Failed)
	return rest
}

// emitSnapshot requests a snapshot for a replica, unless one is in progress. Raft can ask for a second snapshot, since
// a reelected leader forgets the snapshots of its earlier term.
func (l *Loop) emitSnapshot(g *group, m Message) {
	if m.ToNode == 0 {
		g.rawNode.ReportSnapshot(uint64(m.ToReplica), raft.SnapshotFailure)
		return
	}
	if slices.Contains(g.snapshotTargets, m.ToReplica) {
		return // the result of the snapshot in progress answers this request too
	}
	g.snapshotTargets = append(g.snapshotTargets, m.ToReplica)
	l.effects.SendSnapshot = append(l.effects.SendSnapshot, SendSnapshot{m})
}

// onSnapshotSent reports the result of a SendSnapshot to Raft.
func (l *Loop) onSnapshotSent(g *group, s *SnapshotSent) {
	g.snapshotTargets = slices.DeleteFunc(g.snapshotTargets, func(id base.ReplicaID) bool { return id == s.To })
	status := raft.SnapshotFailure
	if s.OK {
		status = raft.SnapshotFinish
	}
	g.rawNode.ReportSnapshot(uint64(s.To), status)
}

// dropStaged drops the data of a snapshot that Raft rejected.
func (l *Loop) dropStaged(g *group) {
	if g.staged != nil {
		l.effects.DropStaged = append(l.effects.DropStaged, g.staged.Token)
		g.staged = nil
	}
}

// maybeTruncate truncates the log if it is too long. Each replica does so independently. A leader keeps the entries
// that reachable followers still need, up to four times the normal limits. Followers that are further behind get a
// snapshot.
func (l *Loop) maybeTruncate(g *group) {
	if g.destroyed {
		return
	}
	to := g.log.truncationIndex(l.cfg.LogKeepEntries, l.cfg.LogKeepBytes)
	if to == 0 {
		return
	}
	if g.role == raft.StateLeader {
		floor := g.log.truncationIndex(4*l.cfg.LogKeepEntries, 4*l.cfg.LogKeepBytes)
		g.rawNode.WithProgress(func(id uint64, _ raft.ProgressType, p tracker.Progress) {
			if base.ReplicaID(id) == g.replica || !l.inTouch(g, base.ReplicaID(id)) {
				return
			}
			match := p.Match
			if p.State == tracker.StateSnapshot {
				match = max(match, p.PendingSnapshot)
			}
			to = min(to, match)
		})
		to = max(to, floor)
	}
	l.emitTruncate(g, to)
}

// truncateEarly carries out Admin.Truncate. g may be nil.
func (l *Loop) truncateEarly(g *group, to uint64) {
	if g == nil {
		return
	}
	if g.role == raft.StateLeader {
		g.rawNode.WithProgress(func(_ uint64, _ raft.ProgressType, p tracker.Progress) { to = min(to, p.Match) })
	}
	l.emitTruncate(g, min(to, g.applied))
}

func (l *Loop) emitTruncate(g *group, to uint64) {
	if first := g.log.truncated.Index + 1; to >= first {
		l.effects.Appends = append(l.effects.Appends, Append{
			Range:    g.id,
			Truncate: new(g.log.truncate(to)),
			OldFirst: first,
		})
	}
}
