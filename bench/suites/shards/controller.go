package shards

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
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/shard"
)

// This file is the controller that a database would need on etcd. Each node has one lease and one watch. Each shard has
// a key that names its leader. The key is attached to the leader's lease, and its revision is the shard's epoch.
// A change of leader takes one write, and concurrent writes share a transaction. Nodes fence each other directly.
// The placement is fixed: the controller neither moves copies nor detects lost disks.

const (
	createdKey  = "/created" // exists once the shards should be led
	nodePrefix  = "/node/"   // a key for each live node, attached to its lease
	drainPrefix = "/drain/"  // a key for each node that should not lead
	claimPrefix = "/leader/" // a claim for each shard

	copiesPerShard = 3
	leaseTTL       = time.Second // the shortest that etcd grants
	maxBatch       = 100         // below etcd's limit of 128 operations
	retryPause     = 20 * time.Millisecond
)

// controller manages the copies of one node for as long as its lease lasts.
type controller struct {
	topology
	node          uint64
	etcd          *clientv3.Client
	db            shard.Storage
	lease         clientv3.LeaseID
	leaseEnd      atomic.Pointer[time.Time]
	writes        chan clientv3.Op
	handOverSlots chan struct{}         // limits concurrent hand-overs, so that each pause is short
	local         map[string]*localCopy // by the shard's key

	mu    sync.Mutex
	keys  map[string]*mvccpb.KeyValue // a copy of etcd's keys
	peers map[uint64]*rpc.Client
}

// placement returns the copies of a shard in the order in which they should lead. The distance between the first copy
// and the others varies, so that the shards of a node fail over to all other nodes evenly.
func (t topology) placement(id shard.ID) (members []shard.Member) {
	for rank := range copiesPerShard {
		distance := 0
		if rank > 0 {
			distance = 1 + (int(id)/t.InitialNodes+rank)%(t.InitialNodes-1)
		}
		node := uint64((int(id) + distance) % t.InitialNodes)
		member := shard.Member{Replica: node + 1, Node: node, Endpoint: t.DatabaseAddresses[node], Voter: true}
		members = append(members, member)
	}
	return members
}

func (t topology) runController(ctx context.Context, node int, db shard.Storage) error {
	etcd, err := clientv3.New(clientv3.Config{Endpoints: t.EtcdEndpoints, Logger: zap.NewNop()})
	if err != nil {
		return err
	}
	listener, err := net.Listen("tcp", t.ManagerAddresses[node])
	if err = errors.Join(err, rpc.Register(Peer{db})); err != nil {
		return err
	}
	go rpc.Accept(listener)
	for load.Sleep(ctx, retryPause) == nil {
		c := &controller{
			topology:      t,
			node:          uint64(node),
			etcd:          etcd,
			db:            db,
			writes:        make(chan clientv3.Op, maxBatch),
			handOverSlots: make(chan struct{}, max(1, runtime.GOMAXPROCS(0)/2)),
			local:         map[string]*localCopy{},
			keys:          map[string]*mvccpb.KeyValue{},
			peers:         map[uint64]*rpc.Client{},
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
	c.leaseEnd.Store(&time.Time{})
	c.writes <- clientv3.OpPut(fmt.Sprint(nodePrefix, c.node), "", clientv3.WithLease(c.lease))
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return c.renew(ctx) })
	for id := range shard.ID(c.ShardCount) {
		members := c.placement(id)
		if !slices.ContainsFunc(members, func(m shard.Member) bool { return m.Node == c.node }) {
			continue
		}
		local := &localCopy{
			controller: c,
			id:         id,
			key:        fmt.Sprint(claimPrefix, id),
			members:    members,
			wakeUp:     make(chan struct{}, 1),
			cancel:     func() {},
		}
		c.local[local.key] = local
		// Create the copy, because followers can wait only at a copy that exists. This fails if it already exists.
		_, _ = c.db.Fence(ctx, id, 1)
		group.Go(func() error { return local.run(ctx) })
	}
	group.Go(func() error { return c.commit(ctx) })
	group.Go(func() error { return c.watch(ctx) })
	return group.Wait()
}

// renew extends the lease as often as etcd's client would. The lease's time counts from the request, and is
// shortened by 5 % to allow for clock drift.
func (c *controller) renew(ctx context.Context) error {
	for ctx.Err() == nil {
		leaseEnd := time.Now().Add(leaseTTL * 95 / 100)
		if _, err := c.etcd.KeepAliveOnce(ctx, c.lease); err != nil {
			return err
		}
		c.leaseEnd.Store(&leaseEnd)
		_ = load.Sleep(ctx, leaseTTL/3) // the loop checks ctx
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
	initial, err := c.etcd.Get(ctx, "/", clientv3.WithPrefix())
	if err != nil {
		return err
	}
	var events []*clientv3.Event
	for _, kv := range initial.Kvs {
		events = append(events, &clientv3.Event{Kv: kv})
	}
	c.apply(events)
	for resp := range c.etcd.Watch(ctx, "/", clientv3.WithPrefix(), clientv3.WithRev(initial.Header.Revision+1)) {
		c.apply(resp.Events)
	}
	return errors.New("the watch ended")
}

// apply updates keys, and wakes the copies that the events affect.
func (c *controller) apply(events []*clientv3.Event) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range events {
		key := string(e.Kv.Key)
		c.keys[key] = e.Kv
		if e.Type == clientv3.EventTypeDelete {
			delete(c.keys, key)
		}
		if local := c.local[key]; local != nil {
			local.cancel()
			local.wake()
		} else if !strings.HasPrefix(key, claimPrefix) {
			for _, local := range c.local {
				local.wake()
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
	if c.keys[fmt.Sprint(nodePrefix, node)] == nil {
		err = errors.New("the node is down")
	} else if c.peers[node] == nil {
		c.peers[node], err = rpc.Dial("tcp", c.ManagerAddresses[node])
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
