package store

import (
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/histogram"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/raftgroup/support"
	"github.com/cairndb/cairn/transport"
)

// supports is this node's side of store-level support, the promises between nodes on which leader leases rest
// (docs/design/leases.md). It requests support from the peers with which the node shares ranges, answers
// their requests, withdraws expired support, and notifies the loops of changes.
type supports struct {
	store            *Store
	started          base.Instant
	cells            sync.Map     // base.NodeID → *supportCell; readers and loops use it without a lock
	stalledPeers     sync.Map     // has the base.NodeID of each peer whose latest request has reported a stalled disk
	lastDurableWrite atomic.Int64 // when the latest batch that is known to be durable was written
	syncTook         atomic.Int64 // how long the last sync took
	diskStalled      atomic.Bool  // the disk is stalled, so no support is requested, except for loans
	onlyForLoans     atomic.Bool  // see raftgroup.Supports
	roundTrip        atomic.Int64 // see Store.RoundTrip
	distance         atomic.Int64 // see Store.Distance
	lenders          lenders
	progress         progress
	wake             chan struct{} // capacity 1; signals that the next pass may be due earlier

	mu             sync.Mutex // also held while loops are notified, so that all see the same order
	requester      *support.Requester
	supporter      *support.Supporter
	lost           atomic.Uint64       // number of times that a peer's support expired
	sharedReplicas map[base.NodeID]int // by peer, the number of local replicas whose range also has a replica there
	roundTrips     map[base.NodeID]*histogram.Histogram
	probing        bool
	loopPasses     []loopPass // by worker
}

// supportCell holds the support that a peer grants to this node.
type supportCell struct{ current atomic.Pointer[peerSupport] }

type peerSupport struct {
	token     support.Token
	until     base.Instant
	roundTrip time.Duration
}

func newSupports(s *Store) (*supports, error) {
	cfg := support.Config{
		Self:        s.node,
		Incarnation: s.cfg.Incarnation,
		Seed:        s.cfg.Seed,
		Interval:    s.cfg.SupportInterval,
		Duration:    s.cfg.SupportDuration,
	}
	p := &supports{
		store:          s,
		started:        s.Now(),
		lenders:        lenders{byGroup: make(map[string]*Lender)},
		wake:           make(chan struct{}, 1),
		sharedReplicas: make(map[base.NodeID]int),
		roundTrips:     make(map[base.NodeID]*histogram.Histogram),
	}
	now := s.Now()
	var err error
	p.requester, err = support.NewRequester(cfg, now)
	if err != nil {
		return nil, err
	}
	p.supporter, err = support.NewSupporter(cfg, now)
	if err != nil {
		return nil, err
	}
	p.lastDurableWrite.Store(int64(now))
	return p, nil
}

// supportFrom returns the support of a peer, which is zero if the peer has never answered.
func (p *supports) supportFrom(node base.NodeID) peerSupport {
	if c, ok := p.cells.Load(node); ok {
		if v := c.(*supportCell).current.Load(); v != nil {
			return *v
		}
	}
	return peerSupport{}
}

// Support implements raftgroup.Supports.
func (p *supports) Support(node base.NodeID) (support.Token, base.Instant) {
	v := p.supportFrom(node)
	return v.token, v.until
}

// RoundTrip implements raftgroup.Supports.
func (p *supports) RoundTrip(node base.NodeID) time.Duration { return p.supportFrom(node).roundTrip }

// RequestsSupport implements raftgroup.Supports.
func (p *supports) RequestsSupport() bool { return !p.diskStalled.Load() }

// OnlyForLoans implements raftgroup.Supports.
func (p *supports) OnlyForLoans() bool { return p.onlyForLoans.Load() }

// run is the goroutine that requests and withdraws support in time.
func (p *supports) run(stop <-chan struct{}) {
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-timer.C:
		case <-p.wake:
		case <-stop:
			return
		}
		p.progress.begin()
		next := p.pass()
		p.progress.end()
		if next == base.Never {
			timer.Stop()
		} else {
			timer.Reset(max(0, next.Sub(p.store.Now())))
		}
	}
}

// SetInUse tells the store whether this node's leases are in use although their ranges are quiescent. If so, the node
// requests short support like a busy node, so that its peers detect its failure quickly.
func (s *Store) SetInUse(inUse bool) {
	if s.inUse.Swap(inUse) != inUse {
		s.supports.signal()
	}
}

// SupportedBy reports whether a node supports this one now.
func (s *Store) SupportedBy(n base.NodeID) bool {
	_, until := s.supports.Support(n)
	return n == s.node || until > s.Now()
}

// busy reports whether any loop has a leader that is not quiescent, or SetInUse has marked the leases as in use.
func (s *Store) busy() bool {
	return s.inUse.Load() || slices.ContainsFunc(s.workers, func(w *worker) bool { return w.awakeLeaders.Load() > 0 })
}

func (p *supports) signal() {
	select {
	case p.wake <- struct{}{}:
	default:
	}
}

// pass does everything that is due, and returns when the next pass is due.
func (p *supports) pass() (next base.Instant) {
	lending := p.lenders.any()
	p.mu.Lock()
	now := p.store.Now()
	hangs := p.store.syncHangs(now)
	if !hangs {
		p.requester.OnSynced(base.Instant(p.lastDurableWrite.Load()))
		p.requester.RecordSyncDuration(now, time.Duration(p.syncTook.Load()))
	}
	p.requester.SetBusy(now, p.store.busy())
	p.requester.SetLending(lending && !p.loopIsBlocked(now))
	ended := p.supporter.Withdraw(now)
	lost, lossAt := p.requester.TakeLost(now)
	var asks []support.OutgoingRequest
	// A request from this process makes the peers end their promises to the previous process. That process may have
	// lent leases that rest on those promises, so wait until its loans have expired.
	next = p.lenders.oldLoansEnd
	if now >= next {
		asks, next = p.requester.DueRequests(now)
	}
	p.diskStalled.Store(len(p.sharedReplicas) > 0 && p.requester.DiskStale(now))
	onlyForLoans := p.requester.OnlyForLoans(now)
	if was := p.onlyForLoans.Swap(onlyForLoans); onlyForLoans && !was {
		p.notifyLoops(nil /* promised */, nil /* supported */, p.nodes())
	}
	next = min(next, lossAt, p.supporter.NextEnd())
	p.notifyLoops(endedPromises(ended), nil /* supported */, lost)
	probe := false
	if len(p.sharedReplicas) > 0 {
		due, at := p.requester.ProbeDue(now)
		next = min(next, at)
		if due && !p.probing && !hangs {
			probe, p.probing = true, true
		}
	}
	p.mu.Unlock()
	p.lost.Add(uint64(len(lost)))
	for _, n := range lost {
		p.store.cfg.Logger.Info("lost support from a node", "node", n)
	}
	for _, e := range ended {
		p.store.cfg.Logger.Info("withdrew support from a silent node", "node", e.Node)
	}
	for _, a := range asks {
		p.send(a.To, &kvpb.SupportFrame{Request: &kvpb.SupportRequest{
			Incarnation:   uint64(a.Request.Incarnation),
			Seq:           a.Request.Seq,
			DurationNanos: uint64(a.Request.Duration),
			Stamp:         p.store.stamps.own.Load(),
			DiskStalled:   onlyForLoans,
		}})
	}
	if probe {
		p.store.exec.run(p.probe) // in the background, because the commit may block
	}
	return next
}

// loopPass records since when a loop's progress has been seen at the same value.
type loopPass struct {
	transitions uint64
	since       base.Instant
}

// loopIsBlocked reports whether a loop has been in one pass for blockedLoopTimeout. The leaders of such a loop cannot
// step down, so only the end of the support lets their followers replace them. The caller holds p.mu.
func (p *supports) loopIsBlocked(now base.Instant) (blocked bool) {
	if p.loopPasses == nil {
		p.loopPasses = make([]loopPass, len(p.store.workers))
	}
	for i, w := range p.store.workers {
		seen := &p.loopPasses[i]
		if transitions := w.progress.transitions.Load(); transitions != seen.transitions {
			*seen = loopPass{transitions, now}
		}
		blocked = blocked || seen.transitions%2 == 1 && now.Sub(seen.since) >= blockedLoopTimeout
	}
	return blocked
}

// notifyLoops sends changes of support to every loop. The caller holds p.mu.
func (p *supports) notifyLoops(promised []raftgroup.PromiseChange, supported, lost []base.NodeID) {
	if len(promised)+len(supported)+len(lost) == 0 {
		return
	}
	p.store.notifySilence()
	for _, w := range p.store.workers {
		w.mailbox.put(func(ev *raftgroup.Events) {
			ev.Promised = append(ev.Promised, promised...)
			ev.Supported = append(ev.Supported, supported...)
			ev.SupportLost = append(ev.SupportLost, lost...)
		})
	}
}

func endedPromises(ended []support.Ended) (out []raftgroup.PromiseChange) {
	for _, e := range ended {
		out = append(out, raftgroup.PromiseChange{
			Node:        e.Node,
			Token:       e.Token,
			Cause:       e.Cause,
			SilentSince: e.SilentSince,
		})
	}
	return out
}

func (p *supports) send(to base.NodeID, f *kvpb.SupportFrame) {
	frame, err := proto.Marshal(f)
	if err != nil {
		p.store.fatal(err)
		return
	}
	_ = p.store.transport.Send(to, transport.Support, frame) // a lost request is repeated
}

// HandleSupport handles a support frame from another node.
func (s *Store) HandleSupport(from base.NodeID, frame []byte) error {
	var f kvpb.SupportFrame
	if err := proto.Unmarshal(frame, &f); err != nil {
		return fmt.Errorf("support frame from %s: %w", from, err)
	}
	if a := f.GetAnswer(); a != nil {
		s.supports.onAnswer(from, support.Answer{
			Incarnation: base.Incarnation(a.Incarnation), Seq: a.Seq,
			Token: support.Token{Incarnation: base.Incarnation(a.TokenIncarnation), Epoch: a.TokenEpoch},
		})
	}
	if g := f.GetGossip(); g != nil {
		if s.observers.Gossip == nil {
			return nil
		}
		return s.observers.Gossip.OnGossip(from, g)
	}
	if q := f.GetRequest(); q != nil {
		if q.DiskStalled {
			s.supports.stalledPeers.Store(from, true)
		} else {
			s.supports.stalledPeers.Delete(from)
		}
		s.stamps.onReceived(from, base.Incarnation(q.Incarnation), q.Stamp)
		return s.supports.onRequest(from, support.Request{
			Incarnation: base.Incarnation(q.Incarnation), Seq: q.Seq, Duration: time.Duration(q.DurationNanos),
		})
	}
	return nil
}

// onRequest grants support and responds. The loops learn of new support before the response is sent.
func (p *supports) onRequest(from base.NodeID, q support.Request) error {
	p.mu.Lock()
	before, _, _ := p.supporter.Supports(from)
	now := p.store.Now()
	a, ended, err := p.supporter.OnRequest(now, from, q)
	due := err == nil && p.requester.AlignWith(now, q)
	promised := endedPromises(ended)
	fresh := err == nil && a.Token != before
	if fresh {
		promised = append(promised, raftgroup.PromiseChange{
			Node:        from,
			Incarnation: q.Incarnation,
			Token:       a.Token,
			Live:        true,
		})
	}
	p.notifyLoops(promised, nil /* supported */, nil /* lost */)
	p.mu.Unlock()
	if err != nil {
		return err
	}
	if fresh || due {
		p.signal()
	}
	p.send(from, &kvpb.SupportFrame{Answer: &kvpb.SupportAnswer{
		Incarnation:      uint64(a.Incarnation),
		Seq:              a.Seq,
		TokenIncarnation: uint64(a.Token.Incarnation),
		TokenEpoch:       a.Token.Epoch,
	}})
	return nil
}

// onAnswer publishes how long the support of another node lasts. It notifies the loops if the support is new.
func (p *supports) onAnswer(from base.NodeID, a support.Answer) {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := p.store.Now()
	if sent, ok := p.requester.SentAt(from, a.Seq); ok {
		if p.roundTrips[from] == nil {
			p.roundTrips[from] = &histogram.Histogram{}
		}
		p.roundTrips[from].Record(now.Sub(sent))
		p.roundTrip.Add((int64(min(now.Sub(sent), maxRoundTrip)) - p.roundTrip.Load()) / 8) // as in TCP (RFC 6298)
	}
	fresh := p.requester.OnAnswer(now, from, a)
	p.distance.Add((int64(min(p.requester.Distance(from), maxRoundTrip)) - p.distance.Load()) / 8)
	token, until := p.requester.Support(from)
	c, _ := p.cells.LoadOrStore(from, &supportCell{})
	if old := c.(*supportCell).current.Load(); old == nil || old.token != token || old.until != until {
		c.(*supportCell).current.Store(&peerSupport{token, until, p.requester.RoundTrip(from)})
	}
	if fresh {
		p.notifyLoops(nil /* promised */, []base.NodeID{from}, nil /* lost */)
		p.store.notifySupportGained()
		p.signal()
	}
}

// onDescriptorChange updates sharedReplicas after the descriptor of a local replica has changed. This node requests
// support from exactly the nodes in that map.
func (p *supports) onDescriptorChange(before, after *metapb.RangeDescriptor) {
	if before == after {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	known := len(p.sharedReplicas)
	added := false
	for _, r := range after.GetReplicas() {
		if n := base.NodeID(r.NodeId); n != p.store.node {
			added = added || p.sharedReplicas[n] == 0
			p.sharedReplicas[n]++
		}
	}
	for _, r := range before.GetReplicas() {
		n := base.NodeID(r.NodeId)
		if n == p.store.node {
			continue
		}
		assert.Debug(p.sharedReplicas[n] > 0, "a peer leaves a range for which it was not counted")
		p.sharedReplicas[n]--
		if p.sharedReplicas[n] == 0 {
			delete(p.sharedReplicas, n)
			delete(p.roundTrips, n)
		}
	}
	if added || len(p.sharedReplicas) != known {
		p.requester.SetPeers(p.store.Now(), p.nodes())
		p.signal()
	}
}

// Replicas returns how many ranges this node shares with each peer. The entry for this node is its number of replicas.
func (s *Store) Replicas() map[base.NodeID]int {
	s.mu.RLock()
	own := len(s.replicas)
	s.mu.RUnlock()
	s.supports.mu.Lock()
	defer s.supports.mu.Unlock()
	counts := maps.Clone(s.supports.sharedReplicas)
	counts[s.node] = own
	return counts
}

func (p *supports) nodes() []base.NodeID {
	nodes := make([]base.NodeID, 0, len(p.sharedReplicas))
	for n := range p.sharedReplicas {
		nodes = append(nodes, n)
	}
	slices.Sort(nodes)
	return nodes
}

// onSynced records that a batch is durable. began is when the batch was written.
func (p *supports) onSynced(began base.Instant, probe bool) {
	p.syncTook.Store(int64(p.store.Now().Sub(began)))
	for {
		old := p.lastDurableWrite.Load()
		if int64(began) <= old || p.lastDurableWrite.CompareAndSwap(old, int64(began)) {
			break
		}
	}
	if !probe {
		p.store.stamps.onChanged()
		return
	}
	p.mu.Lock()
	assert.Debug(p.probing, "two probes of the disk ran at once")
	p.probing = false
	p.mu.Unlock()
	p.signal()
}

// probe makes a small synced write to check an idle disk.
func (p *supports) probe() { p.store.syncWrite(pendingSync{probe: true}) }

// DiskStalled reports whether the disk has completed no sync for so long that this node gives up its leases. It keeps
// those that it has lent for support.FrozenDiskLimit.
func (s *Store) DiskStalled() bool { return s.supports.diskStalled.Load() }

// PeerDiskStalled reports whether a peer keeps its lent leases although its disk is stalled. Such a node looks healthy,
// but it cannot win an election, so no leadership must be transferred to it.
func (s *Store) PeerDiskStalled(node base.NodeID) bool {
	_, stalled := s.supports.stalledPeers.Load(node)
	return stalled
}

// StalledDiskObstacle is the reason why a replica on a node with PeerDiskStalled must not take over.
const StalledDiskObstacle = "the disk of its node has stalled"

// Answers reports whether a node has answered this one within the duration of a support promise. known is false if that
// is unknown: the nodes share no range or have only just started to, or this node requests no support, as when its disk
// is stalled.
func (s *Store) Answers(node base.NodeID) (answers, known bool) {
	p, now := s.supports, s.Now()
	if _, until := p.Support(node); until > now {
		return true, true
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return false, p.requester.IsSilent(now, node) && !p.diskStalled.Load() && now >= p.lenders.oldLoansEnd
}

// SupportStatus describes the mutual support of this node and a peer, for diagnostics.
type SupportStatus struct {
	Node     base.NodeID
	Token    support.Token // identifies the peer's support for this node
	Left     time.Duration // remaining time of that support; zero or negative if it expired
	Promised bool          // this node supports the peer
	Trip     time.Duration // recent round trip of a request; 0 if unknown
	Distance time.Duration // shortest recent round trip; 0 if unknown
	New      bool          // the nodes have only just started to share a range
}

// SupportsLost returns the number of times that a peer's support for this node expired since the start.
func (s *Store) SupportsLost() uint64 { return s.supports.lost.Load() }

// Supports returns the support status for each peer that shares a range with this node.
func (s *Store) Supports() (out []SupportStatus) {
	p := s.supports
	p.mu.Lock()
	defer p.mu.Unlock()
	now := s.Now()
	for _, n := range p.nodes() {
		token, until := p.requester.Support(n)
		_, _, promised := p.supporter.Supports(n)
		out = append(out, SupportStatus{
			n, token, until.Sub(now), promised, p.requester.RoundTrip(n), p.requester.Distance(n),
			p.requester.IsNew(now, n),
		})
	}
	return out
}
