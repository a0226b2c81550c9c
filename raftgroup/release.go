package raftgroup

import (
	"cmp"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup/support"
)

// A release tells a follower that its promise to a former leader has ended. Releases must be delivered reliably,
// because a fortified follower has no election timer. If the follower was removed, or is unknown to the next leader,
// then no other message ends its promise. So the loop resends each release until it is acknowledged, even if the former
// leader's replica no longer exists. A new support token of the follower's node does not count as an acknowledgement,
// because a follower keeps its promise through a short gap in support (patience.go).

type releaseKey struct {
	id      base.RangeID
	replica base.ReplicaID
	node    base.NodeID
}

type pendingRelease struct {
	from     base.ReplicaID
	term     uint64
	removal  removalNotice // zero unless the follower was removed
	nextSend base.Instant
	backoff  time.Duration
}

// removalNotice is sent as Message.StaleReplica and Message.Commit.
type removalNotice struct {
	staleReplica base.ReplicaID
	commit       *KnownCommit
}

// noticeFor returns the notice for a removed replica on a node. d is a descriptor that this replica has applied.
func (g *group) noticeFor(d *metapb.RangeDescriptor, node base.NodeID) removalNotice {
	return removalNotice{tombstoneFor(d, node), new(g.knownCommit())}
}

// Backoff between sends of a release. It starts at the time that a response should take at most, and then doubles.
const (
	minReleaseRetry = 100 * time.Millisecond
	maxReleaseRetry = 5 * time.Second
)

// enqueueRelease schedules a message that releases a follower from its promise.
func (l *Loop) enqueueRelease(
	id base.RangeID, from, to base.ReplicaID, f Fortification, term uint64, removal removalNotice,
) {
	if f.Node == 0 || f.Token == (support.Token{}) {
		return
	}
	k := releaseKey{id, to, f.Node}
	o := &pendingRelease{from: from, term: term, removal: removal, nextSend: l.now, backoff: minReleaseRetry}
	// While the lease is lent, the follower must keep its promise (lent.go). A removed replica need not, because its
	// vote does not count.
	if removal.staleReplica == 0 {
		o.nextSend = max(l.now, l.cfg.Supports.LentUntil(id))
	}
	if old := l.releases[k]; old != nil {
		o.term = max(o.term, old.term)
		if old.removal.staleReplica > removal.staleReplica {
			o.removal = old.removal
		}
	}
	l.releases[k] = o
	l.nextReleaseAt = l.now
}

// sendReleases sends the releases that are due.
func (l *Loop) sendReleases() {
	if len(l.releases) == 0 || l.nextReleaseAt > l.now {
		return
	}
	keys := make([]releaseKey, 0, len(l.releases))
	for k := range l.releases {
		keys = append(keys, k)
	}
	slices.SortFunc(keys, func(a, b releaseKey) int {
		return cmp.Or(cmp.Compare(a.id, b.id), cmp.Compare(a.replica, b.replica), cmp.Compare(a.node, b.node))
	})
	l.nextReleaseAt = base.Never
	for _, k := range keys {
		o := l.releases[k]
		if o.nextSend <= l.now {
			l.effects.Messages = append(l.effects.Messages, Message{
				Range:        k.id,
				FromNode:     l.cfg.Node,
				ToNode:       k.node,
				FromReplica:  o.from,
				ToReplica:    k.replica,
				StaleReplica: o.removal.staleReplica,
				Commit:       o.removal.commit,
				Fortify:      &FortifyMessage{Kind: FortifyRelease, Term: o.term},
			})
			o.nextSend = l.now.Add(o.backoff)
			o.backoff = base.Backoff{Min: minReleaseRetry, Max: maxReleaseRetry}.Next(o.backoff)
		}
		l.nextReleaseAt = min(l.nextReleaseAt, o.nextSend)
	}
}

// onReleaseAcked handles the acknowledgement of a release.
func (l *Loop) onReleaseAcked(m *Message) {
	k := releaseKey{m.Range, m.FromReplica, m.FromNode}
	if o := l.releases[k]; o != nil && o.term <= m.Fortify.Term {
		delete(l.releases, k)
	}
}
