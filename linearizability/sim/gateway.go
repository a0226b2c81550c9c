package sim

import (
	"errors"
	"time"

	"github.com/cespare/xxhash/v2"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/meta/txn"
	"github.com/cairndb/cairn/raftgroup"
)

// gateway stands in for node/server and node/router: it sends each request to a node that can serve it. The product's
// meta/route makes all decisions. Where the real router blocks a goroutine, the gateway uses a callback. The Jepsen
// tests cover the real router.
type gateway struct {
	process     *process
	cache       *route.Cache
	waiting     []*call // calls that wait for a leader or a descriptor, in order
	remoteCalls map[uint64]*call
	nextID      uint64
	clientCalls []*call // unanswered calls from clients, in order
}

// call is a request in progress.
type call struct {
	keyspace    base.KeyspaceID
	key         []byte // key that determines the range
	req         proto.Message
	write       bool
	data        []byte // command of a write
	deadline    base.Instant
	route       route.Request
	tries       int
	remoteID    uint64           // id of the pending remote request; 0 if none
	node        base.NodeID      // target of the remote request
	incarnation base.Incarnation // incarnation of the target
	waiting     bool
	ended       bool
	descriptor  bool       // requests the current descriptor
	fromClient  bool       // from a client: fails when the process ends
	multi       multiRange // state of a multi-range read
	done        func(proto.Message, error)
}

// deleteBytes is so small that a deletion of several keys takes one log entry per key.
const deleteBytes = 1

// errDeadline is the error of a read that exceeded its deadline.
var errDeadline = errors.New("deadline exceeded")

func newGateway(p *process) *gateway {
	g := &gateway{
		process:     p,
		cache:       route.NewCache(base.MaxCachedDescriptors),
		remoteCalls: make(map[uint64]*call),
	}
	for _, r := range p.node.world.ranges {
		if r.id < firstSplitRange {
			g.cache.Put(r.initial) // as if learned from other nodes
		}
	}
	return g
}

// serve handles a client's request. It calls done once, with errDied if the process ends first.
func (g *gateway) serve(
	ks base.KeyspaceID, op *linearizability.Op, timeout time.Duration, done func(proto.Message, error),
) {
	c := &call{
		keyspace:   ks,
		key:        keyOf(op.Request),
		req:        op.Request,
		done:       done,
		fromClient: true,
		deadline:   g.now().Add(timeout),
	}
	c.data, c.write = encodeCommand(op.Request, g.micros())
	if c.write {
		g.process.node.world.commands[op] = xxhash.Sum64(c.data)
	}
	g.clientCalls = append(g.clientCalls, c)
	if _, compacts := op.Request.(*pb.CompactionRequest); compacts && ks.CanSplit() {
		g.setDeadline(c)
		g.compact(c, nil, nil, nil)
		return
	}
	g.begin(c)
}

// compact compacts the range that contains key and all later ranges, one by one, as the router does. last is the latest
// successful response. refusal is the latest error from a range that was already compacted, which the client gets only
// if no range succeeds.
func (g *gateway) compact(c *call, key []byte, last proto.Message, refusal error) {
	d := g.cache.Find(c.keyspace, key)
	if d == nil {
		g.refreshDescriptor(&call{keyspace: c.keyspace, key: key})
		g.process.later(10*g.process.node.world.plan.Network.Delay, func() {
			if !c.ended {
				g.compact(c, key, last, refusal)
			}
		})
		return
	}
	propose := func(done func(proto.Message, error)) {
		g.begin(&call{keyspace: c.keyspace, key: d.Start, write: true, data: c.data, deadline: c.deadline, done: done})
	}
	var answered func(m proto.Message, err error)
	bumped := false
	answered = func(m proto.Message, err error) {
		switch {
		case txn.IsFutureRevision(err) && !bumped:
			bumped = true
			a := txn.ReadRequest{
				Kind:     txn.BumpRevision,
				Key:      d.Start,
				Revision: c.req.(*pb.CompactionRequest).Revision,
			}
			g.propose(c.keyspace, d.Start, a.Command(0), func(_ proto.Message, err error) {
				if err != nil {
					g.end(c, nil, err)
					return
				}
				propose(answered)
			})
			return
		case err == nil:
			last = m
		case rpctypes.ErrorDesc(err) == rpctypes.ErrorDesc(rpctypes.ErrGRPCCompacted):
			refusal = err
		default:
			g.end(c, nil, err)
			return
		}
		switch {
		case len(d.End) > 0:
			g.compact(c, d.End, last, refusal)
		case last == nil:
			g.end(c, nil, refusal)
		default:
			g.end(c, last, nil)
		}
	}
	propose(answered)
}

// propose sends a command to the range of a key.
func (g *gateway) propose(ks base.KeyspaceID, key []byte, cmd *kvpb.Command, done func(proto.Message, error)) {
	if cmd.NowMicros == 0 {
		cmd.NowMicros = g.micros()
	}
	cmd.DeleteBytes = deleteBytes
	data, err := proto.Marshal(cmd)
	if err != nil {
		panic(err)
	}
	g.begin(&call{
		keyspace: ks,
		key:      key,
		write:    true,
		data:     data,
		deadline: g.now().Add(base.RequestTimeout),
		done:     done,
	})
}

func (g *gateway) begin(c *call) {
	g.setDeadline(c)
	g.try(c)
}

// setDeadline ends a call at its deadline.
func (g *gateway) setDeadline(c *call) {
	g.process.later(c.deadline.Sub(g.now()), func() {
		if c.ended {
			return
		}
		delete(g.remoteCalls, c.remoteID)
		if c.write && (c.remoteID != 0 || !c.waiting) {
			g.end(c, nil, &base.Ambiguous{Cause: errDeadline})
		} else {
			g.end(c, nil, errDeadline)
		}
	})
}

func (g *gateway) now() base.Instant { return g.process.store.Now() }

// micros returns the node's wall clock in microseconds.
func (g *gateway) micros() int64 {
	return int64(g.process.node.wall.read(g.process.node.world.now)) / 1000
}

// encodeCommand returns the log command for a write. For a read, it returns false.
func encodeCommand(req proto.Message, micros int64) ([]byte, bool) {
	raw, err := proto.Marshal(req)
	if err != nil {
		panic(err) // requests come from the simulator's own workloads
	}
	cmd := &kvpb.Command{NowMicros: micros, DeleteBytes: deleteBytes}
	switch req := req.(type) {
	case *pb.PutRequest:
		cmd.Body = &kvpb.Command_Put{Put: raw}
	case *pb.DeleteRangeRequest:
		cmd.Body = &kvpb.Command_DeleteRange{DeleteRange: raw}
	case *pb.CompactionRequest:
		cmd.Body = &kvpb.Command_Compaction{Compaction: raw}
	case *pb.TxnRequest:
		if isReadOnlyTxn(req) {
			return nil, false
		}
		cmd.Body = &kvpb.Command_Txn{Txn: raw}
	default:
		return nil, false
	}
	if raw, err = proto.Marshal(cmd); err != nil {
		panic(err)
	}
	return raw, true
}

// keyOf returns the key that routes a request.
func keyOf(req proto.Message) []byte {
	switch req := req.(type) {
	case *pb.TxnRequest:
		return eval.FirstKey(req)
	case interface{ GetKey() []byte }:
		return req.GetKey()
	}
	return nil
}

// isReadOnlyTxn reports whether neither branch of a transaction writes.
func isReadOnlyTxn(t *pb.TxnRequest) bool {
	for _, branch := range [][]*pb.RequestOp{t.Success, t.Failure} {
		for _, op := range branch {
			if inner := op.GetRequestTxn(); op.GetRequestRange() == nil && (inner == nil || !isReadOnlyTxn(inner)) {
				return false
			}
		}
	}
	return true
}

// try sends a call to the node that is most likely to serve it.
func (g *gateway) try(c *call) {
	if c.ended {
		return
	}
	c.waiting = false
	d := g.cache.Find(c.keyspace, c.key)
	if d == nil {
		g.onError(c, &route.NoRange{Keyspace: c.keyspace})
		return
	}
	id := base.RangeID(d.RangeId)
	here := g.process.node.id
	c.route.Keyspace, c.route.Key = c.keyspace, c.key
	to := c.route.Node(d, g.localReplica(id))
	if !c.write && c.multi.barrier == nil && g.process.store.View(id) != nil {
		to = here
	}
	c.tries++
	c.multi.lastNode = to
	onResult := func(m proto.Message, err error) {
		if err != nil {
			g.onError(c, err)
			return
		}
		c.route.Succeeded(g.cache)
		g.end(c, m, nil)
	}
	if to == here {
		g.serveLocal(id, c, c.deadline, onResult)
		return
	}
	g.forward(c, to, id, onResult)
}

// localReplica returns what this node knows about the range, like the router.
func (g *gateway) localReplica(id base.RangeID) route.LocalReplica {
	own := route.LocalReplica{Node: g.process.node.id, Initialized: g.process.store.View(id) != nil}
	if own.Initialized {
		st, _ := g.process.store.State(id)
		own.Leader = st.LeaderNode
	}
	return own
}

// forward sends a call to another node. Without a response, the outcome of a write is unknown, and a read is retried
// elsewhere.
func (g *gateway) forward(c *call, to base.NodeID, id base.RangeID, done func(proto.Message, error)) {
	p := g.process
	n, w := p.node, p.node.world
	target := w.node(to)
	if target == nil || p.peers.down[target.index] {
		done(nil, &base.NotLeader{Range: id}) // nothing was sent
		return
	}
	g.nextID++
	rid := g.nextID
	c.remoteID, c.node, c.incarnation = rid, to, target.incarnation
	g.remoteCalls[rid] = c
	w.tracef("%s forwards a request for %[3]s to %[2]s (try %[4]d)", n.id, to, id, c.tries)
	timeout := c.deadline.Sub(g.now())
	w.net.send(n.index, target.index, classControl, len(c.data), func() {
		q := target.process
		if q == nil {
			return // the caller notices that the peer is down
		}
		q.do(func() {
			q.heardFrom(n.index)
			q.gateway.serveRemote(id, c, timeout, func(m proto.Message, err error) {
				w.net.send(target.index, n.index, classControl, messageBytes, func() {
					p.do(func() {
						if g.remoteCalls[rid] != c {
							return
						}
						delete(g.remoteCalls, rid)
						c.remoteID = 0
						done(m, err)
					})
				})
			})
		})
	})
}

// serveRemote handles a call from another gateway.
func (g *gateway) serveRemote(id base.RangeID, c *call, timeout time.Duration, done func(proto.Message, error)) {
	answer := func(m proto.Message, err error) {
		var moved *base.RangeMoved
		if errors.As(err, &moved) {
			err = &base.RangeMoved{
				Range:       moved.Range,
				Descriptors: g.cache.WithNeighbors(moved.Descriptors),
				Absent:      moved.Absent,
			}
		}
		if !g.process.crashed {
			done(m, err)
		}
	}
	g.serveLocal(id, c, g.now().Add(min(timeout, base.RequestTimeout)), answer)
}

// onError retries or ends a call, as decided by meta/route.
func (g *gateway) onError(c *call, err error) {
	if c.ended {
		return
	}
	var moved *base.RangeMoved
	var busy *base.Throttled
	isMoved, frozen := errors.As(err, &moved), errors.As(err, &busy)
	if c.write && (isMoved || frozen) {
		g.process.node.world.rules.refused[xxhash.Sum64(c.data)] = true
	}
	g.process.node.world.tracef("%s: request failed: %v", g.process.node.id, err)
	if c.multi.barrier != nil && frozen {
		g.end(c, nil, err) // do not retry: the read's barriers on other ranges would block writes meanwhile
		return
	}
	next := c.route.Failed(g.cache, err, g.now())
	var several *base.SeveralRanges
	if errors.As(next.Err, &several) && g.startMultiRangeRead(c, several) {
		return
	}
	if next.Err != nil {
		g.end(c, nil, next.Err)
		return
	}
	if g.cache.Find(c.keyspace, c.key) == nil {
		g.refreshDescriptor(c)
	}
	if next.Refresh != nil {
		g.refreshDescriptor(c)
		g.process.node.world.count("descriptors refreshed because no leader was found")
	}
	if next.Wait == 0 {
		g.try(c)
		return
	}
	c.waiting = true
	g.waiting = append(g.waiting, c)
	tries := c.tries
	g.process.later(next.Wait, func() {
		if c.waiting && c.tries == tries {
			g.try(c)
		}
	})
}

// refreshDescriptor stands in for a lookup in the root and meta ranges. After the time of two round trips, it caches
// the newest descriptor that any replica had applied. A call that only lacked that descriptor then continues at once,
// as in the router.
func (g *gateway) refreshDescriptor(c *call) {
	w := g.process.node.world
	found := w.descriptor(c.keyspace, c.key)
	w.count("lookups")
	g.process.later(4*w.plan.Network.Delay, func() {
		lacked := g.cache.Find(c.keyspace, c.key) == nil
		g.cache.Put(found)
		if c.waiting && lacked && g.cache.Find(c.keyspace, c.key) != nil {
			g.try(c)
		}
	})
}

// onStateChange retries the calls that wait for a leader.
func (g *gateway) onStateChange(ch *raftgroup.StateChange) {
	if ch.Descriptor != nil {
		g.cache.Put(ch.Descriptor)
	}
	waiting := g.waiting
	g.waiting = nil
	for _, c := range waiting {
		if c.waiting {
			g.try(c)
		}
	}
}

// onPeerDown ends the calls to an unreachable node. The outcome of writes is unknown. incarnation 0 means all
// incarnations.
func (g *gateway) onPeerDown(to base.NodeID, incarnation base.Incarnation) {
	for _, rid := range sortedKeys(g.remoteCalls) {
		c, ok := g.remoteCalls[rid]
		if !ok || c.node != to || incarnation != 0 && c.incarnation != incarnation {
			continue
		}
		delete(g.remoteCalls, rid)
		c.remoteID = 0
		if c.write {
			g.end(c, nil, &base.Ambiguous{Cause: errors.New("connection lost")})
		} else {
			c.multi.repeated = true
			g.onError(c, &base.NotLeader{})
		}
	}
}

func (g *gateway) end(c *call, m proto.Message, err error) {
	if c.ended || g.process.crashed {
		return
	}
	c.ended, c.waiting = true, false
	g.abandonRead(c)
	if c.fromClient {
		for i, o := range g.clientCalls {
			if o == c {
				g.clientCalls = append(g.clientCalls[:i], g.clientCalls[i+1:]...)
				break
			}
		}
	}
	c.done(m, err)
}

// errDied is the error for clients whose connection ends with the process.
var errDied = &base.Ambiguous{Cause: errors.New("connection reset")}

// resetClients resets the connections of all clients.
func (g *gateway) resetClients() {
	open := g.clientCalls
	g.clientCalls = nil
	for _, c := range open {
		if !c.ended {
			c.ended = true
			c.done(nil, errDied)
		}
	}
}
