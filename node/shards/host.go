package shards

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/events"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/hosts"
)

// Observer learns what the storage reports about the shards of this node. Its methods must not block.
type Observer interface {
	// OnConditionsChanged reports the conditions of a local copy that can affect a decision. They must not be modified.
	// It is called for every copy, while the other methods concern only the shards that this node leads.
	OnConditionsChanged(base.RangeID, []*metapb.Condition)
	// OnShardChanged is called when the result of ChangeBlockers may have changed.
	OnShardChanged(base.RangeID)
	OnShardSized(id base.RangeID, bytes int64, usage shard.Usage)
	// OnShardBackingUp is called when a backup starts or ends.
	OnShardBackingUp(id base.RangeID, running bool)
}

// host is what the node provides to all parts of this package. It knows no copy.
type host struct {
	// These fields do not change after Start.
	node       base.NodeID
	groups     []*localGroup
	store      *store.Store
	router     *router.Router
	nodes      router.Nodes
	hosts      *hosts.Resolver
	events     *events.Log
	logger     *slog.Logger
	observer   Observer
	configured <-chan struct{} // see Shards.LeadAfter
	startedAt  time.Time

	handOvers *semaphore.Weighted // see handOver.acquireSlot
	policies  atomic.Pointer[[]*metapb.PolicyRecord]
	bytes     atomic.Int64 // total size of all copies

	stopping     atomic.Bool // Shards.Drain was called
	handsOverAll atomic.Bool // Shards.HandOverLeaders is running

	ctx context.Context // ends in Stop
	wg  sync.WaitGroup  // the goroutines for which Stop waits

	// mu also guards the registry. It is locked before the mu of a copy.
	mu      sync.Mutex
	running bool
}

// shardName identifies a shard for its storage and for users.
type shardName struct {
	groupName string
	shard     shard.ID
}

func (n shardName) String() string { return fmt.Sprintf("%s/%d", n.groupName, n.shard) }

// spawn runs f in a goroutine for which Stop waits. It returns false if the node has stopped.
func (h *host) spawn(f func()) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.running {
		h.wg.Go(f)
	}
	return h.running
}

// recordEvent records an event about a copy. It also logs the event if it indicates a problem.
func (h *host) recordEvent(n shardName, e *clusterpb.Event) {
	switch e.Kind {
	case clusterpb.Kind_KIND_LEADER_CHANGED, clusterpb.Kind_KIND_COPY_DELETED:
	case clusterpb.Kind_KIND_SHARD_SPLIT, clusterpb.Kind_KIND_SHARD_MERGED:
		h.logger.Info("shard split or merged", "shard", n, "change", e.Message)
	case clusterpb.Kind_KIND_BACKUP:
		h.logger.Info("backup of a shard", "shard", n, "state", e.Message)
	case clusterpb.Kind_KIND_IN_SYNC_CHANGED:
		h.logger.Info("in-sync set changed", "shard", n, "reason", e.Message)
	default:
		h.logger.Warn("problem with a shard", "shard", n, "event", e.Kind, "reason", e.Message)
	}
	e.Group, e.Shard = n.groupName, new(uint32(n.shard))
	h.events.Record(e)
}

// endpoint returns where the storage of a group listens on a node, or "" if that is unknown.
func (h *host) endpoint(group string, node uint64) string {
	for _, g := range h.groups {
		if base.NodeID(node) == h.node && g.Name == group {
			return g.Endpoint
		}
	}
	for _, n := range h.nodes.Nodes() {
		for _, a := range n.Agents {
			if n.NodeId == node && a.Group == group {
				return a.Endpoint
			}
		}
	}
	return ""
}

// readCopy returns the present state of a node's copy of a shard, or nil if the node does not answer or has no copy.
func (h *host) readCopy(ctx context.Context, d *metapb.RangeDescriptor, node base.NodeID) *nodepb.CheckCopyResponse {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	req := &nodepb.CheckCopyRequest{RangeId: d.RangeId, Shard: desc.ShardNumber(d)}
	resp, _ := nodepb.NewShardsClient(h.router.Conn(node)).CheckCopy(ctx, req) // resp is nil after an error
	return resp
}

func (h *host) awaitSettings(ctx context.Context, g *localGroup) error {
	if _, ok := g.database().(shard.Configurable); !ok || h.configured == nil {
		return nil
	}
	if a := g.agent; a != nil && a.LacksFeature(agentwire.FeatureConfigure) {
		return nil
	}
	select {
	case <-h.configured:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// hasOwners reports whether the node has a dataless group. Owners work without requests, so their shards are always in
// use.
func (h *host) hasOwners() bool {
	return slices.ContainsFunc(h.groups, func(g *localGroup) bool { return g.IsDataless() })
}

// stopsSoon reports whether this node is stopping, or will stop once it has handed over its shards.
func (h *host) stopsSoon() bool { return h.stopping.Load() || h.handsOverAll.Load() }

// isDraining reports whether this node has to give up all of its leaders.
func (h *host) isDraining() bool {
	return h.stopsSoon() || slices.ContainsFunc(h.nodes.Nodes(), func(n *metapb.NodeRecord) bool {
		return base.NodeID(n.NodeId) == h.node && n.Draining
	})
}
