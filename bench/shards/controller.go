package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/rpc"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/shard"
)

// The controller that a database would need on etcd. Each node has one lease and one watch. Each shard has a key that names its leader, is attached to the
// leader's lease, and whose revision is the epoch. A change of leaders takes one write, and concurrent writes share a transaction. Nodes fence each other
// directly. The placement is fixed: the controller neither moves copies nor detects lost disks.

const (
	createdKey = "/created"
	nodeKeys   = "/node/" // attached to the node's lease
	drainKeys  = "/drain/"
	leaderKeys = "/leader/" // a claim

	copies     = 3
	leaseTTL   = time.Second // the shortest that etcd grants
	maxBatch   = 100         // below etcd's limit of 128 operations
	retryPause = 20 * time.Millisecond
)

// controller manages the copies of one node for as long as its lease lasts.
type controller struct {
	options
	node        uint64
	etcd        *clientv3.Client
	db          shard.Storage
	lease       clientv3.LeaseID
	until       atomic.Pointer[time.Time] // end of the lease
	writes      chan clientv3.Op
	handingOver chan struct{}         // limits concurrent hand-overs, so that each pause is short
	local       map[string]*localCopy // by the shard's key

	mu    sync.Mutex
	keys  map[string]*mvccpb.KeyValue
	peers map[uint64]*rpc.Client
}

// members returns the copies of a shard in the order in which they should lead. The shards of a node fail over to all other nodes evenly.
func (o options) members(id shard.ID) (all []shard.Member) {
	for k := range copies {
		i := int(id) % o.nodes
		if k > 0 {
			i = (i + 1 + (int(id)/o.nodes+k)%(o.nodes-1)) % o.nodes
		}
		all = append(all, shard.Member{Replica: uint64(i + 1), Node: uint64(i), Endpoint: o.endpoint(i), Voter: true})
	}
	return all
}

func (o options) runController(ctx context.Context, node int, endpoints string, db shard.Storage) error {
	etcd, err := dialEtcd(endpoints)
	if err != nil {
		return err
	}
	l, err := net.Listen("tcp", o.address(node))
	if err = errors.Join(err, rpc.Register(Peer{db})); err != nil {
		return err
	}
	go rpc.Accept(l)
	for sleep(ctx, retryPause) {
		c := &controller{
			options: o, node: uint64(node), etcd: etcd, db: db, writes: make(chan clientv3.Op, maxBatch), handingOver: make(chan struct{}, max(1, runtime.GOMAXPROCS(0)/2)),
			local: map[string]*localCopy{}, keys: map[string]*mvccpb.KeyValue{}, peers: map[uint64]*rpc.Client{},
		}
		slog.Warn("session ended", "error", c.run(ctx))
	}
	return nil
}

// run returns after any error of etcd. The lease then expires.
func (c *controller) run(ctx context.Context) error {
	granted, err := c.etcd.Grant(ctx, int64(leaseTTL.Seconds()))
	if err != nil {
		return err
	}
	c.lease = granted.ID
	c.until.Store(&time.Time{})
	c.writes <- clientv3.OpPut(fmt.Sprint(nodeKeys, c.node), "", clientv3.WithLease(c.lease))
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return c.renew(ctx) })
	for id := range shard.ID(c.shards) {
		if members := c.members(id); slices.ContainsFunc(members, func(m shard.Member) bool { return m.Node == c.node }) {
			l := &localCopy{controller: c, id: id, key: fmt.Sprint(leaderKeys, id), members: members, woken: make(chan struct{}, 1), cancel: func() {}}
			c.local[l.key] = l
			_, _ = c.db.Fence(ctx, id, 1) // followers can wait only at a copy that exists; it fails if there is one
			g.Go(func() error { return l.run(ctx) })
		}
	}
	g.Go(func() error { return c.commit(ctx) })
	g.Go(func() error { return c.watch(ctx) })
	return g.Wait()
}

// renew extends the lease as often as etcd's client would. It counts from the request, and allows for 5 % of clock drift.
func (c *controller) renew(ctx context.Context) error {
	for more := true; more; more = sleep(ctx, leaseTTL/3) {
		until := time.Now().Add(leaseTTL * 95 / 100)
		if _, err := c.etcd.KeepAliveOnce(ctx, c.lease); err != nil {
			return err
		}
		c.until.Store(&until)
	}
	return nil
}

// commit sends all waiting writes in one transaction. The watch reports their effects.
func (c *controller) commit(ctx context.Context) error {
	for {
		select {
		case op := <-c.writes:
			batch := []clientv3.Op{op}
			for len(c.writes) > 0 && len(batch) < maxBatch {
				batch = append(batch, <-c.writes)
			}
			if _, err := c.etcd.Txn(ctx).Then(batch...).Commit(); err != nil {
				return err
			}
		case <-ctx.Done():
			return nil
		}
	}
}

func (c *controller) watch(ctx context.Context) error {
	all, err := c.etcd.Get(ctx, "/", clientv3.WithPrefix())
	if err != nil {
		return err
	}
	var events []*clientv3.Event
	for _, kv := range all.Kvs {
		events = append(events, &clientv3.Event{Kv: kv})
	}
	c.apply(events)
	for resp := range c.etcd.Watch(ctx, "/", clientv3.WithPrefix(), clientv3.WithRev(all.Header.Revision+1)) {
		c.apply(resp.Events)
	}
	return errors.New("the watch ended")
}

func (c *controller) apply(events []*clientv3.Event) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range events {
		key := string(e.Kv.Key)
		if c.keys[key] = e.Kv; e.Type == clientv3.EventTypeDelete {
			delete(c.keys, key)
		}
		if l := c.local[key]; l != nil {
			l.cancel()
			l.wake()
		} else if !strings.HasPrefix(key, leaderKeys) {
			for _, l := range c.local {
				l.wake()
			}
		}
	}
}

// Peer is the RPC service between nodes.
type Peer struct{ db shard.Storage }

// FenceRequest is the argument of Peer.Fence.
type FenceRequest struct {
	Shard shard.ID
	Epoch shard.Epoch
}

// Fence fences the local copy.
func (p Peer) Fence(req FenceRequest, held *shard.Held) (err error) {
	*held, err = p.db.Fence(context.Background(), req.Shard, req.Epoch)
	return err
}

func (c *controller) fenceAt(node uint64, req FenceRequest) (held shard.Held, err error) {
	c.mu.Lock()
	if c.keys[fmt.Sprint(nodeKeys, node)] == nil {
		err = errors.New("the node is down")
	} else if c.peers[node] == nil {
		c.peers[node], err = rpc.Dial("tcp", c.address(int(node)))
	}
	peer := c.peers[node]
	c.mu.Unlock()
	if err == nil {
		err = peer.Call("Peer.Fence", req, &held)
	}
	if errors.Is(err, rpc.ErrShutdown) {
		c.mu.Lock()
		delete(c.peers, node)
		c.mu.Unlock()
	}
	return held, err
}
