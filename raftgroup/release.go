package raftgroup

import (
	"cmp"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup/support"
)

// Releases of follower promises must arrive: a fortified replica has no election timer, and a removed one, or one that
// a later leader does not know, hears from no other leader. So the loop resends each release until it is acknowledged,
// even if the former leader's replica no longer exists. A new token does not replace the acknowledgement, because a
// follower outlasts a lapse of support (patience.go).

type releaseKey struct {
	id   base.RangeID
	to   base.ReplicaID
	node base.NodeID
}

type pendingRelease struct {
	from     base.ReplicaID
	term     uint64
	tooOld   base.ReplicaID // set if the replica was removed: lower IDs are dead
	nextSend base.Instant
	backoff  time.Duration
}

// Backoff between sends of a release. It starts at the maximum time of a response and doubles each time.
const (
	minReleaseRetry = 100 * time.Millisecond
	maxReleaseRetry = 5 * time.Second
)

// enqueueRelease schedules a message that releases a follower from its promise.
func (l *Loop) enqueueRelease(
	id base.RangeID, from, to base.ReplicaID, f Fortification, term uint64, tooOld base.ReplicaID,
) {
	if f.Node == 0 || f.Token == (support.Token{}) {
		return
	}
	k := releaseKey{id, to, f.Node}
	o := &pendingRelease{from: from, term: term, tooOld: tooOld, nextSend: l.now, backoff: minReleaseRetry}
	if tooOld == 0 { // else the replica was removed, and its vote does not count
		o.nextSend = max(l.now, l.cfg.Supports.Lent(id))
	}
	if old := l.releases[k]; old != nil {
		o.term, o.tooOld = max(o.term, old.term), max(o.tooOld, old.tooOld)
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
		return cmp.Or(cmp.Compare(a.id, b.id), cmp.Compare(a.to, b.to), cmp.Compare(a.node, b.node))
	})
	l.nextReleaseAt = base.Never
	for _, k := range keys {
		o := l.releases[k]
		if o.nextSend <= l.now {
			l.eff.Messages = append(l.eff.Messages, Message{
				Range:        k.id,
				FromNode:     l.cfg.Node,
				ToNode:       k.node,
				FromReplica:  o.from,
				ToReplica:    k.to,
				StaleReplica: o.tooOld,
				Fortify:      &FortifyMessage{Kind: FortifyRelease, Term: o.term},
			})
			o.nextSend, o.backoff = l.now.Add(o.backoff), min(2*o.backoff, maxReleaseRetry)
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
