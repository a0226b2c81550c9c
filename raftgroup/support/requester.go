package support

import (
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// Requester requests support from this node's peers, and tracks until when each of them certainly supports the node.
type Requester struct {
	cfg       Config
	rand      *base.Rand
	peers     map[base.NodeID]*peer
	order     []base.NodeID // keys of peers, sorted, so that requests do not depend on map order
	seq       uint64
	busy      bool          // the node leads an active range
	busySince base.Instant  // when busy was last set
	lending   bool          // see SetLending
	interval  time.Duration // between the last requests and the next ones, without jitter
	slowUntil base.Instant  // until then, requests ask for longer support because messages were slow
	// All peers are asked at the same time. If this node fails, they then withdraw their support together, and can
	// elect new leaders without waiting for each other.
	nextRequestAt base.Instant
	lastSync      base.Instant // start of the latest synced write that this node's disk has completed

	slowSync      time.Duration // duration of the slowest recent sync
	slowSyncUntil base.Instant  // from then on, a quicker sync may replace slowSync
}

// peer is the state of one supporter.
type peer struct {
	token       Token
	until       base.Instant  // end of the support under token, on this node's clock
	valid       bool          // the support had not expired at the last call of TakeLost
	addedAt     base.Instant  // when the node became a peer
	connectedAt base.Instant  // arrival of the first answer of the peer's current process
	roundTrip   time.Duration // smoothed round-trip time of requests; 0 if unknown
	inflight    []inflight    // unanswered requests, oldest first; at most maxInflight

	// The shortest round trips of the current and the previous distanceWindow, and the end of the current window.
	shortest, shortestBefore time.Duration
	windowEnd                base.Instant
}

type inflight struct {
	seq      uint64
	sent     base.Instant
	duration time.Duration
}

// maxInflight limits the unanswered requests per peer. An answer to an older request would be too late to extend the
// support.
const maxInflight = 16

// slowModeDuration is how long a node requests longer support after a late request or answer. On an overloaded machine
// or a slow network, short promises would expire, and the resulting elections would add load.
//
// Delays during startup say nothing about load, and do not count. The first request waits for the store to open and for
// lent leases to end, and the requests before a peer's first answer wait for the connection to that peer.
const slowModeDuration = 5 * time.Second

// OutgoingRequest is a Request with its destination.
type OutgoingRequest struct {
	To      base.NodeID
	Request Request
}

// NewRequester returns a Requester without peers. It assumes a healthy disk at now, because opening the store includes
// a sync.
func NewRequester(cfg Config, now base.Instant) (*Requester, error) {
	cfg.EnsureDefaults()
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	return &Requester{
		cfg:           cfg,
		rand:          base.NewRand(cfg.Seed),
		peers:         make(map[base.NodeID]*peer),
		lastSync:      now,
		nextRequestAt: now,
	}, nil
}

// SetPeers sets the nodes to ask for support: those that share a range with this node. It keeps the state of existing
// peers.
func (r *Requester) SetPeers(now base.Instant, nodes []base.NodeID) {
	for id := range r.peers {
		if !slices.Contains(nodes, id) {
			delete(r.peers, id)
		}
	}
	for _, id := range nodes {
		if id != r.cfg.Self && r.peers[id] == nil {
			r.peers[id] = &peer{addedAt: now}
			r.nextRequestAt = min(r.nextRequestAt, now)
		}
	}
	r.order = r.order[:0]
	for id := range r.peers {
		r.order = append(r.order, id)
	}
	slices.Sort(r.order)
}

// SetBusy sets whether this node leads an active range. When the node becomes busy, the next requests are due at once.
func (r *Requester) SetBusy(now base.Instant, busy bool) {
	if busy && !r.busy {
		r.nextRequestAt = min(r.nextRequestAt, now)
		r.busySince = now
	}
	r.busy = busy
}

// SetLending sets whether the node has lent leases that should outlast a stale disk.
func (r *Requester) SetLending(lending bool) { r.lending = lending }

// OnlyForLoans reports whether the node's support would have expired because its disk is stale, had it not lent leases.
// The caller must then make the leaders step down whose leases are not lent, because their followers cannot replace
// them.
//
// A healthy disk is also stale for a moment whenever the node becomes busy, because the limit shrinks then.
func (r *Requester) OnlyForLoans(now base.Instant) bool {
	earlier := now.Add(-r.cfg.Duration)
	return r.keepsLoans(now) && r.DiskStale(earlier) && earlier >= r.busySince
}

// keepsLoans reports whether the node requests support even if its disk is stale.
func (r *Requester) keepsLoans(now base.Instant) bool {
	return r.lending && now.Sub(r.lastSync) < FrozenDiskLimit
}

// AlignWith is called with each request of a peer, and reports whether this node's own requests are now due. An idle
// node sends its requests early, together with those of an idle peer, if at least half of its interval has passed. So
// idle nodes synchronize, and each wakes up once per interval, instead of once for itself and once for every peer.
func (r *Requester) AlignWith(now base.Instant, q Request) (due bool) {
	due = !r.busy && q.Duration >= r.cfg.IdleDuration && r.nextRequestAt.Sub(now) <= r.interval/2
	if due {
		r.nextRequestAt = min(r.nextRequestAt, now)
	}
	return due
}

// OnSynced records the completion of a synced write that started at began.
func (r *Requester) OnSynced(began base.Instant) { r.lastSync = max(r.lastSync, began) }

// RecordSyncDuration records the duration of a sync. A disk that is slow, but completes its syncs, does not count as
// stale. Otherwise a backup that runs on all machines at once would leave no node that may lead.
func (r *Requester) RecordSyncDuration(now base.Instant, d time.Duration) {
	if d >= r.slowSync || now >= r.slowSyncUntil {
		r.slowSync, r.slowSyncUntil = min(d, maxSlowSync), now.Add(slowModeDuration)
	}
}

// DiskStale reports whether the disk has completed no write for so long that the node must not request support, because
// a node that cannot write must not lead. The caller should then make a small synced write and report it with OnSynced.
func (r *Requester) DiskStale(now base.Instant) bool {
	// lastSync is the start of a sync, and only advances when the next sync ends. So allow for two slow syncs.
	return now.Sub(r.lastSync) >= r.diskLimit()+2*r.slowSync
}

// ProbeDue reports whether the caller should write to the disk now, so that an unused disk does not become stale. If
// not, next is when to call again. On an idle node next is Never: the node wakes up for its next requests anyway,
// within half of the disk limit.
func (r *Requester) ProbeDue(now base.Instant) (due bool, next base.Instant) {
	at := r.lastSync.Add(r.diskLimit() / 2)
	if at <= now || !r.busy {
		return at <= now, base.Never
	}
	return false, at
}

func (r *Requester) diskLimit() time.Duration {
	if r.busy {
		return r.cfg.DiskLimit
	}
	return max(r.cfg.DiskLimit, r.cfg.IdleDuration)
}

// DueRequests returns the requests to send at now, and the time of the next call. The caller owns the slice.
func (r *Requester) DueRequests(now base.Instant) (asks []OutgoingRequest, next base.Instant) {
	if len(r.order) == 0 {
		return nil, base.Never
	}
	if now < r.nextRequestAt {
		return nil, r.nextRequestAt
	}
	if r.seq > 0 && now.Sub(r.nextRequestAt) > r.cfg.Interval/2 {
		r.slowUntil = now.Add(slowModeDuration)
	}
	// Jitter prevents many busy nodes from sending at the same time. Idle nodes synchronize on purpose (AlignWith).
	interval, duration := r.pace(now)
	r.interval = interval
	jitter := r.cfg.Interval / 4
	r.nextRequestAt = now.Add(interval - time.Duration(r.rand.Int63n(int64(jitter)+1)))
	if r.DiskStale(now) && !r.keepsLoans(now) {
		r.nextRequestAt = now.Add(r.cfg.Interval / 4) // retry soon after the disk recovers
		return nil, r.nextRequestAt
	}
	for _, id := range r.order {
		p := r.peers[id]
		r.seq++
		p.inflight = append(p.inflight, inflight{r.seq, now, duration})
		if len(p.inflight) > maxInflight {
			p.inflight = slices.Delete(p.inflight, 0, 1)
		}
		asks = append(asks, OutgoingRequest{id, Request{r.cfg.Incarnation, r.seq, duration}})
	}
	return asks, r.nextRequestAt
}

// pace returns the time until the next requests, and the duration to ask for. When messages are slow, a busy node asks
// less often and for longer support, so that it adds less to an overload. An idle node shortens its interval by the
// round trip to its farthest peer, so that the answer arrives in time.
func (r *Requester) pace(now base.Instant) (interval, duration time.Duration) {
	slowInterval := max(r.cfg.Interval, r.cfg.IdleInterval/2)
	switch {
	case !r.busy:
		var farthest time.Duration
		for _, id := range r.order {
			farthest = max(farthest, r.Distance(id))
		}
		return max(slowInterval, r.cfg.IdleInterval-farthest), r.cfg.IdleDuration
	case now < r.slowUntil:
		return slowInterval, max(r.cfg.Duration, r.cfg.IdleDuration)
	}
	return r.cfg.Interval, r.cfg.Duration
}

// SentAt returns the time at which an unanswered request was sent.
func (r *Requester) SentAt(to base.NodeID, seq uint64) (base.Instant, bool) {
	if p := r.peers[to]; p != nil {
		for _, f := range p.inflight {
			if f.seq == seq {
				return f.sent, true
			}
		}
	}
	return 0, false
}

// OnAnswer handles an answer that arrived at now. It reports whether support began, either after a gap or under a new
// token. Fortifications under an older token no longer count.
func (r *Requester) OnAnswer(now base.Instant, from base.NodeID, a Answer) (fresh bool) {
	p := r.peers[from]
	if p == nil || a.Incarnation != r.cfg.Incarnation || a.Token.Less(p.token) {
		return false
	}
	i := slices.IndexFunc(p.inflight, func(f inflight) bool { return f.seq == a.Seq })
	if i < 0 {
		return false // unknown, already answered, or too old to matter
	}
	f := p.inflight[i]
	p.inflight = slices.Delete(p.inflight, i, i+1)
	if p.token.Incarnation < a.Token.Incarnation {
		p.connectedAt = now
	}
	if p.token.Less(a.Token) {
		p.token, p.until, p.valid = a.Token, 0, false
	}
	p.recordRoundTrip(now, now.Sub(f.sent))
	if f.sent >= p.connectedAt && now.Sub(f.sent) > r.cfg.Duration/4 {
		r.slowUntil = now.Add(slowModeDuration)
	}
	p.until = max(p.until, f.sent.Add(safeDuration(f.duration)))
	fresh = !p.valid && p.until > now
	p.valid = p.valid || fresh
	return fresh
}

func (p *peer) recordRoundTrip(now base.Instant, trip time.Duration) {
	if p.roundTrip == 0 {
		p.roundTrip, p.shortest = trip, trip
	}
	p.roundTrip += (trip - p.roundTrip) / 8
	if now >= p.windowEnd {
		p.shortest, p.shortestBefore, p.windowEnd = trip, p.shortest, now.Add(distanceWindow)
	}
	p.shortest = min(p.shortest, trip)
}

// TakeLost returns the nodes whose support expired since the previous call, and the time of the next expiration.
func (r *Requester) TakeLost(now base.Instant) (lost []base.NodeID, next base.Instant) {
	next = base.Never
	for _, id := range r.order {
		p := r.peers[id]
		switch {
		case p.valid && p.until <= now:
			p.valid = false
			lost = append(lost, id)
		case p.valid:
			next = min(next, p.until)
		}
	}
	return lost, next
}

// safeDuration returns how long a requester may rely on a promise of duration d, on its own clock, from the time at
// which it sent the request.
func safeDuration(d time.Duration) time.Duration { return d / 1000 * (1000 - 2*MaxDrift) }

// RoundTrip returns the recent average round-trip time of requests to a peer, or 0 if unknown.
func (r *Requester) RoundTrip(from base.NodeID) time.Duration {
	if p := r.peers[from]; p != nil {
		return p.roundTrip
	}
	return 0
}

// Distance returns the shortest recent round trip to a peer, or 0 if unknown. Unlike RoundTrip, it depends on the
// network alone.
func (r *Requester) Distance(from base.NodeID) time.Duration {
	if p := r.peers[from]; p != nil {
		return min(p.shortest, p.shortestBefore)
	}
	return 0
}

// IsSilent reports whether a peer does not support this node, although it has been a peer for at least Config.Duration.
// It is false for a node that is not a peer.
func (r *Requester) IsSilent(now base.Instant, node base.NodeID) bool {
	p := r.peers[node]
	return p != nil && now >= max(p.until, p.addedAt.Add(r.cfg.Duration))
}

// IsNew reports whether a node has been a peer for less than Config.IdleDuration. It may not know yet that it shares a
// range with this node, because a new replica learns that from its snapshot.
func (r *Requester) IsNew(now base.Instant, node base.NodeID) bool {
	p := r.peers[node]
	return p != nil && now < p.addedAt.Add(r.cfg.IdleDuration)
}

// Support returns the newest token of a peer, and the time on this node's clock until which the peer certainly supports
// this node under that token. The token is zero if the peer has never supported this node.
func (r *Requester) Support(from base.NodeID) (Token, base.Instant) {
	if p := r.peers[from]; p != nil {
		return p.token, p.until
	}
	return Token{}, 0
}
