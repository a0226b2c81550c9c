package sim

import (
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/followpb"
	"github.com/cairndb/cairn/api/rangepb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/multirange"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/meta/watchhub"
)

// watchServer replaces node/watch: it steps the product's watch hub, and sends the hub's requests through the gateway.
type watchServer struct {
	p          *process
	hub        *watchhub.Hub
	stepQueued bool // a step is queued
	timer      uint64
	streams    map[watchhub.StreamID]*stream
	shared     map[base.KeyspaceID]*stream // the shared stream of each keyspace
	lastStream watchhub.StreamID
	requests   map[uint64]*call
	pageBytes  uint64 // page size in bytes; 0 means the product's default
}

func newWatchServer(p *process) *watchServer {
	r := p.n.rand
	cfg := watchhub.Config{Rand: base.NewRand(r.Uint64())}
	m := &watchServer{p: p, streams: map[watchhub.StreamID]*stream{}, shared: map[base.KeyspaceID]*stream{}, requests: map[uint64]*call{}}
	if r.Int63n(2) == 0 { // keep so little in memory that readers are slow and histories long, relative to a run
		cfg.StreamBytes, cfg.TailBytes, cfg.MergeBytes = 500+int(r.Int63n(5_000)), 500+int(r.Int63n(20_000)), 500+int(r.Int63n(5_000))
		cfg.ResponseBytes = 50 + int(r.Int63n(1_000))
		m.pageBytes = uint64(100 + r.Int63n(3000))
	}
	m.hub = watchhub.NewHub(cfg)
	return m
}

// The store calls onApplied and onReplicaRemoved before it returns, so they only queue the event.
func (m *watchServer) onApplied(a watchhub.Applied) {
	m.p.callbacks = append(m.p.callbacks, func() { m.notify(func() { m.hub.OnApplied(&a) }) })
}

func (m *watchServer) onReplicaRemoved(id base.RangeID) {
	m.p.callbacks = append(m.p.callbacks, func() { m.notify(func() { m.hub.OnReplicaRemoved(id) }) })
}

// notify passes an event to the hub, and schedules a step.
func (m *watchServer) notify(what func()) {
	what()
	if !m.stepQueued {
		m.stepQueued = true
		m.p.later(passDelay, m.step)
	}
}

func (m *watchServer) step() {
	m.stepQueued = false
	eff := m.hub.Step(m.p.store.Now())
	for _, w := range eff.Subscriptions {
		m.p.store.Subscribe(w)
	}
	for i := range eff.Out {
		if s := m.streams[eff.Out[i].Stream]; s != nil {
			s.send(eff.Out[i])
		}
	}
	for i := range eff.Requests {
		m.request(&eff.Requests[i])
	}
	for _, id := range eff.Cancel {
		if c := m.requests[id]; c != nil {
			c.ended = true
			delete(m.p.gateway.remoteCalls, c.remoteID)
		}
		delete(m.requests, id)
	}
	m.timer++
	if eff.Wake != 0 {
		m.wakeAt(m.timer, eff.Wake)
	}
}

func (m *watchServer) wakeAt(timer uint64, at base.Instant) {
	m.p.later(max(at.Sub(m.p.store.Now()), 500*time.Microsecond), func() {
		switch {
		case m.timer != timer || m.stepQueued:
		case m.p.store.Now() < at:
			m.wakeAt(timer, at)
		default:
			m.step()
		}
	})
}

// request executes a request of the hub.
func (m *watchServer) request(a *watchhub.Request) {
	g, id := m.p.gateway, a.ID
	answer := func(x watchhub.Response) {
		if _, wanted := m.requests[id]; wanted {
			delete(m.requests, id)
			m.notify(func() { m.hub.OnResponse(id, x) })
		}
	}
	m.requests[id] = nil
	switch a.Kind {
	case watchhub.Pull:
		m.p.n.w.count("watch pulls")
		m.pull(a, answer)
	case watchhub.Close:
		m.p.n.w.count("revision bumps of idle ranges")
		g.bumpIdleRanges(a.Keyspace, a.Idle, func(err error) { answer(watchhub.Response{Err: err}) })
	case watchhub.Now:
		c := g.currentRevision(a)
		c.done = func(resp proto.Message, err error) {
			x := watchhub.Response{Err: err}
			if err == nil {
				x.Revision = base.Revision(resp.(*pb.RangeResponse).GetHeader().GetRevision())
			}
			answer(x)
		}
		m.requests[id] = c
		g.begin(c)
	}
}

// pull reads a page of changes like node/router: in several parts if the page is too large for a message.
func (m *watchServer) pull(a *watchhub.Request, answer func(watchhub.Response)) {
	req := &rangepb.ChangesRequest{
		KeyspaceId: uint64(a.Keyspace), Start: a.Start, End: a.End, From: int64(a.From), PrevKv: a.Prev, Known: int64(a.Known), MostBytes: m.pageBytes,
		Mark: int64(a.Mark), Cut: a.Cut, FromSub: a.Rest.Sub, FromKey: []byte(a.Rest.Key),
	}
	if a.Wait {
		req.WaitMicros = uint64(watchhub.WatchPollTime.Microseconds())
	}
	deadline := m.p.gateway.now().Add(watchhub.WatchPollTime + base.RequestTimeout)
	var whole *rangepb.ChangesResponse
	var next func(*rangepb.ChangesRequest)
	next = func(ask *rangepb.ChangesRequest) {
		c := &call{ks: a.Keyspace, key: a.Start, req: ask, deadline: deadline}
		c.done = func(resp proto.Message, err error) {
			page, _ := resp.(*rangepb.ChangesResponse)
			switch {
			case err != nil:
				answer(watchhub.Response{Err: err})
				return
			case page.Compacted > ask.From:
				whole = page // compacted between two parts of a page
			case whole != nil && string(page.End) != string(whole.End):
				answer(watchhub.Response{Err: &base.Throttled{What: "changes of a span that was split during the request", RetryAfter: base.ThrottleRetry}})
				return
			default:
				if whole != nil {
					page.Events = append(whole.Events, page.Events...)
				}
				if whole = page; !a.Cut && (page.NextSub != 0 || page.NextKey != nil) {
					m.p.n.w.count("watch pulls in several pages")
					again := proto.CloneOf(req)
					again.From, again.FromSub, again.FromKey, again.WaitMicros = page.Next, page.NextSub, page.NextKey, 0
					next(again)
					return
				}
			}
			p, err := watchhub.DecodePage(whole)
			answer(watchhub.Response{Page: p, Err: err})
		}
		if _, wanted := m.requests[a.ID]; wanted {
			m.requests[a.ID] = c
			m.p.gateway.begin(c)
		}
	}
	next(req)
}

// serveChanges serves a pull from this node's replica.
func (g *gateway) serveChanges(id base.RangeID, req *rangepb.ChangesRequest, done func(proto.Message, error)) {
	p := g.p
	read := func() {
		resp, err := p.store.Changes(id, req)
		done(resp, err)
	}
	if req.WaitMicros == 0 {
		read()
		return
	}
	until := g.now().Add(time.Duration(req.WaitMicros) * time.Microsecond)
	p.store.AwaitChanges(id, req, until, func(proto.Message, error) { p.callbacks = append(p.callbacks, read) })
}

// pullTarget returns the node for a pull without a local replica: each attempt uses the next node of the range.
func (g *gateway) pullTarget(c *call, nodes []base.NodeID) base.NodeID {
	ask := proto.CloneOf(c.req.(*rangepb.ChangesRequest))
	ask.Cut = true
	c.req = ask
	if c.tries > 0 {
		g.nextReplica++ // the node may have been removed without knowing it
	}
	return nodes[(g.nextReplica+uint64(g.p.n.id))%uint64(len(nodes))]
}

// currentRevision returns a call that reads the current revision of a span, like the router.
func (g *gateway) currentRevision(a *watchhub.Request) *call {
	req := &pb.RangeRequest{Key: a.Start, RangeEnd: a.End, Limit: 1}
	if len(a.Start) == 0 {
		req.Key = []byte{0}
	}
	if len(a.End) == 0 {
		req.RangeEnd = []byte{0}
	}
	return &call{ks: a.Keyspace, key: req.Key, req: req, deadline: g.now().Add(base.RequestTimeout)}
}

// bumpIdleRanges bumps the revision of idle ranges, like the router, so that a watch can make progress.
func (g *gateway) bumpIdleRanges(ks base.KeyspaceID, quiet []watchhub.IdleSpan, done func(error)) {
	if !ks.Splits() {
		done(nil)
		return
	}
	var failed error
	closed, open := 0, 1
	ended := func(err error) {
		if open--; err != nil {
			failed = err
		} else {
			closed++
		}
		if open == 0 {
			if closed > 1 { // the last call of ended, below, always succeeds
				failed = nil
			}
			done(failed)
		}
	}
	now := g.micros()
	bumps := map[uint64]*multirange.Request{}
	for _, q := range quiet {
		d := g.cache.Find(ks, q.Key)
		if d == nil {
			failed = &route.NoRange{Keyspace: ks}
			g.refreshDescriptor(&call{ks: ks, key: q.Key})
			continue
		}
		a := bumps[d.RangeId]
		if a == nil {
			a = &multirange.Request{Kind: multirange.BumpBlocked, Key: q.Key, Revision: now}
			bumps[d.RangeId] = a
		}
		a.Revision = max(a.Revision, int64(q.Above))
	}
	for _, id := range sortedKeys(bumps) {
		a := bumps[id]
		open++
		g.propose(ks, a.Key, a.Command(now), func(_ proto.Message, err error) { ended(err) })
	}
	ended(nil)
}

// stream is a stream of watches between clients and a process. Messages arrive in order. A lost message breaks the stream.
type stream struct {
	m            *watchServer
	ks           base.KeyspaceID
	id           watchhub.StreamID
	sent         int // responses sent by the node
	received     int // responses received by the clients
	broken       bool
	readBytes    int              // bytes read by the clients
	acknowledged int              // bytes that the node knows were read
	watches      map[int]*watcher // by watch id
	lastID       int
}

// open returns the stream for a client's watch: its own or the shared one.
func (m *watchServer) open(ks base.KeyspaceID, req *followpb.FollowRequest) *stream {
	if s := m.shared[ks]; req.Shared && s != nil && !s.broken {
		m.p.n.w.count("watches on a shared stream")
		return s
	}
	m.lastStream++
	s := &stream{m: m, ks: ks, id: m.lastStream, watches: map[int]*watcher{}}
	m.streams[s.id] = s
	if req.Shared {
		m.shared[ks] = s
	}
	m.hub.Open(s.id)
	return s
}

// close ends a stream at the node.
func (s *stream) close() {
	if delete(s.m.streams, s.id); s.m.shared[s.ks] == s {
		delete(s.m.shared, s.ks)
	}
	s.m.notify(func() { s.m.hub.CloseStream(s.id) })
}

// send sends a response to the client.
func (s *stream) send(o watchhub.Out) {
	n, w := s.m.p.n, s.m.p.n.w
	s.sent++
	seq := s.sent
	w.net.send(n.i, w.net.clients(), classControl, o.Bytes, func() {
		if s.broken {
			return
		}
		if s.received+1 != seq {
			s.fail("message lost")
			return
		}
		s.received = seq
		s.onResponse(&o)
	})
}

// fail breaks the stream at the clients, and notifies the node if possible.
func (s *stream) fail(why string) {
	if s.broken {
		return
	}
	s.broken = true
	for _, id := range sortedKeys(s.watches) {
		s.watches[id].onStreamBroken(why)
	}
	s.closeAtNode()
}

// closeAtNode ends the stream at the node. It retries if the message is lost.
func (s *stream) closeAtNode() {
	s.broken = true
	s.toNode(s.close)
	w := s.m.p.n.w
	w.queue.put(w.now+keepaliveTimeout, func() {
		if s.m.streams[s.id] == s && s.m.p.n.process == s.m.p {
			s.closeAtNode()
		}
	})
}

// toNode runs f in the process that serves the stream.
func (s *stream) toNode(f func()) {
	p, w := s.m.p, s.m.p.n.w
	w.net.send(w.net.clients(), p.n.i, classControl, 64, func() { p.do(f) })
}

// reset breaks all streams of an ended process.
func (m *watchServer) reset() {
	w := m.p.n.w
	for _, id := range sortedKeys(m.streams) {
		s := m.streams[id]
		w.net.send(m.p.n.i, w.net.clients(), classControl, 64, func() { s.fail("connection reset") })
	}
}
