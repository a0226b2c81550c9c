package shards

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/meta/scheduler"
	"github.com/cairndb/cairn/meta/traffic"
	"github.com/cairndb/cairn/shard"
)

// copyRate sets the rate at which one storage copies data to new copies. Each node finds a rate that its clients
// tolerate. A storage may pace a transfer at either end, so it gets a limit for each. The limit is the lowest of its
// node's rate and the rates of the nodes at the other ends. A source divides its rate among the nodes that receive from
// it. That share must not limit what those nodes send, because in a repair all nodes both send and receive. A
// receiver divides its rate among its sources only while it has lowered that rate.
type copyRate struct {
	host     *host
	registry *registry
	group    *localGroup

	// Only the goroutine of the monitor uses these fields.
	meter    traffic.Meter
	throttle scheduler.Throttle
	rates    shard.CopyRates // that the storage has accepted

	agentIsNew atomic.Bool // an agent has attached since the limit was last sent

	mu         sync.Mutex
	own        uint64 // the rate of throttle, in bytes per second; 0 if the storage has none
	isLowered  bool   // own is below snapshot_rate, for the sake of the clients
	overloaded string // see scheduler.Throttle.Overloaded
	// These maps have the recent requests of other nodes, and the recent answers to this node's requests.
	askers  map[transferEnd]peerRate
	answers map[transferEnd]peerRate
}

// transferEnd describes a node that this one receives from, or sends to.
type transferEnd struct {
	node     base.NodeID
	isSource bool
}

// peerRate is a request or an answer of another node. It counts for peerRateTTL.
type peerRate struct {
	at             time.Time
	bytesPerSecond uint64 // of an answer
}

func newCopyRate(h *host, reg *registry, g *localGroup) *copyRate {
	return &copyRate{
		host:     h,
		registry: reg,
		group:    g,
		askers:   map[transferEnd]peerRate{},
		answers:  map[transferEnd]peerRate{},
	}
}

// ReadCopyRate implements nodepb.ShardsServer.
func (s *Shards) ReadCopyRate(
	_ context.Context, req *nodepb.ReadCopyRateRequest,
) (*nodepb.ReadCopyRateResponse, error) {
	for g, m := range s.monitors {
		if g.Name == req.Group {
			return &nodepb.ReadCopyRateResponse{BytesPerSecond: m.rate.answer(req)}, nil
		}
	}
	return nil, fmt.Errorf("the node has no storage for the group %s", req.Group)
}

// update sets the storage's limit, once a second. copying has the local copies that send or receive existing data.
// While there are any, update sends the limit even if it is unchanged, because a restarted storage has forgotten it.
func (r *copyRate) update(copying []shard.ID) {
	storage, ok := r.group.database().(shard.Throttler)
	if !ok {
		return
	}
	sample, _ := r.meter.Observe(r.host.store.Now(), r.group.vitals.traffic())
	cluster := policy.Of(*r.host.policies.Load(), 0 /* ks: the whole cluster */).GetCluster()
	r.askPeers(copying)

	r.mu.Lock()
	isOutdated := func(_ transferEnd, p peerRate) bool { return time.Since(p.at) > peerRateTTL }
	maps.DeleteFunc(r.askers, isOutdated)
	maps.DeleteFunc(r.answers, isOutdated)
	r.own = r.throttle.ObserveClients(sample, len(copying)+len(r.askers) > 0, cluster)
	r.isLowered = r.own < cmp.Or(cluster.GetSnapshotBytesPerSecond(), base.SnapshotBytesPerSecond)
	wasOverloaded := r.overloaded != ""
	r.overloaded = r.throttle.Overloaded()
	rates := shard.CopyRates{Send: int64(r.own), Receive: int64(r.own)}
	for end, p := range r.answers {
		if end.isSource {
			rates.Receive = min(rates.Receive, int64(p.bytesPerSecond))
		} else {
			rates.Send = min(rates.Send, int64(p.bytesPerSecond))
		}
	}
	r.mu.Unlock()

	if reason := r.throttle.Overloaded(); reason != "" && !wasOverloaded {
		r.host.logger.Info("copying at the lowest rate", "group", r.group.Name, "reason", reason)
	}
	if r.agentIsNew.Swap(false) { // it may need the limit before it starts to copy
		r.rates = shard.CopyRates{}
	}
	ctx, cancel := context.WithTimeout(r.host.ctx, statusTimeout)
	defer cancel()
	if (len(copying) > 0 || rates != r.rates) && storage.LimitCopying(ctx, rates) == nil {
		r.rates = rates
	}
}

// overloadReason returns why the node should start no further copy, or "".
func (r *copyRate) overloadReason() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.overloaded
}

// askPeers asks the nodes at the other ends of the transfers for their rates. It does not wait for the answers. A
// receiver asks all nodes with a copy, because only its storage knows which of them it reads.
func (r *copyRate) askPeers(copying []shard.ID) {
	var ends []transferEnd
	for _, id := range copying[:min(len(copying), maxPacedShards)] {
		c := r.registry.owner(shardName{r.group.Name, id})
		if c == nil {
			continue
		}
		st := c.latestStatus()
		receives := len(st.Followers) == 0
		for _, replica := range c.descriptor().GetReplicas() {
			node := base.NodeID(replica.NodeId)
			end := transferEnd{node: node, isSource: receives}
			if node != r.host.node && replica.Kind != desc.Witness && !follower(&st, replica).CaughtUp &&
				!slices.Contains(ends, end) {
				ends = append(ends, end)
			}
		}
	}
	for _, end := range ends {
		r.host.spawn(func() { r.ask(end) })
	}
}

func (r *copyRate) ask(end transferEnd) {
	req := &nodepb.ReadCopyRateRequest{Group: r.group.Name, NodeId: uint64(r.host.node), Receives: end.isSource}
	ctx, cancel := context.WithTimeout(r.host.ctx, statusTimeout)
	defer cancel()
	// A node that is down has no clients that could suffer.
	resp, _ := nodepb.NewShardsClient(r.host.router.Conn(end.node)).ReadCopyRate(ctx, req)
	if resp.GetBytesPerSecond() > 0 {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.answers[end] = peerRate{at: time.Now(), bytesPerSecond: resp.BytesPerSecond}
	}
}

// answer returns the rate that another node may use, and notes that this node takes part in a transfer.
func (r *copyRate) answer(req *nodepb.ReadCopyRateRequest) (bytesPerSecond uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	asker := transferEnd{node: base.NodeID(req.NodeId), isSource: !req.Receives}
	r.askers[asker] = peerRate{at: time.Now()}
	if asker.isSource && !r.isLowered { // snapshot_rate limits only what a node sends
		return r.own
	}
	var sharers uint64
	for end := range r.askers {
		if end.isSource == asker.isSource {
			sharers++
		}
	}
	return r.own / sharers
}
