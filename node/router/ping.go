package router

import (
	"sync"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// pings detects peers that do not answer. Peers that share a range with this node are covered by store-level support;
// the others are pinged while a request to them is pending, and while they are silent.
type pings struct {
	mu         sync.Mutex
	unanswered map[base.NodeID]*ping // peers that have not answered since they were pinged
}

type ping struct {
	first, last base.Instant
}

// responsive reports whether a peer has answered lately, or at least is not known to be silent.
func (r *Router) responsive(node base.NodeID) bool { return r.responsiveWithin(node, pingTimeout) }

// responsiveWithin is like responsive, but lets the peer leave pings unanswered for the given time.
func (r *Router) responsiveWithin(node base.NodeID, limit time.Duration) bool {
	if answers, known := r.store.Answers(node); known {
		return answers
	}
	r.pings.mu.Lock()
	defer r.pings.mu.Unlock()
	p := r.pings.unanswered[node]
	return p == nil || r.store.Now().Sub(p.first) < limit
}

// ping sends a ping to a peer, at most once per pingInterval.
func (r *Router) ping(node base.NodeID) {
	if _, known := r.store.Answers(node); known {
		return
	}
	now := r.store.Now()
	r.pings.mu.Lock()
	p := r.pings.unanswered[node]
	due := p == nil || now.Sub(p.last) >= pingInterval
	switch {
	case p == nil:
		r.pings.unanswered[node] = &ping{now, now}
	case due:
		p.last = now
	}
	r.pings.mu.Unlock()
	if due {
		r.stream(node).post(noRange, kvpb.RequestKind_REQUEST_KIND_PING, nil)
	}
}

// recordAnswer records a response of a peer.
func (r *Router) recordAnswer(node base.NodeID) {
	r.pings.mu.Lock()
	defer r.pings.mu.Unlock()
	delete(r.pings.unanswered, node)
}
