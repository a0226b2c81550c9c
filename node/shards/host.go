package shards

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/shard"
)

// Observer learns what the storage reports about the shards that this node leads. Its methods must not block.
type Observer interface {
	// OnShardChanged is called when the result of ChangeBlockers may have changed.
	OnShardChanged(base.RangeID)
	OnShardSized(id base.RangeID, bytes int64, copyTime time.Duration)
	// OnShardBackingUp is called when a backup starts or ends.
	OnShardBackingUp(id base.RangeID, running bool)
}

// shardName identifies a shard for its storage and for users.
type shardName struct {
	groupName string
	shard     shard.ID
}

func (n shardName) String() string { return fmt.Sprintf("%s/%d", n.groupName, n.shard) }

// spawn runs f in a goroutine for which Stop waits. It returns false if the node has stopped.
func (s *Shards) spawn(f func()) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.running {
		s.wg.Go(f)
	}
	return s.running
}

// recordEvent records an event about a copy. It also logs the event if it indicates a problem.
func (s *Shards) recordEvent(n shardName, e *clusterpb.Event) {
	switch e.Kind {
	case clusterpb.Kind_KIND_LEADER_CHANGED, clusterpb.Kind_KIND_COPY_DELETED:
	case clusterpb.Kind_KIND_SHARD_SPLIT, clusterpb.Kind_KIND_SHARD_MERGED:
		s.cfg.Logger.Info("shard split or merged", "shard", n, "change", e.Message)
	case clusterpb.Kind_KIND_BACKUP:
		s.cfg.Logger.Info("backup of a shard", "shard", n, "state", e.Message)
	case clusterpb.Kind_KIND_IN_SYNC_CHANGED:
		s.cfg.Logger.Info("in-sync set changed", "shard", n, "reason", e.Message)
	default:
		s.cfg.Logger.Warn("problem with a shard", "shard", n, "event", e.Kind, "reason", e.Message)
	}
	e.Group, e.Shard = n.groupName, new(uint32(n.shard))
	s.cfg.Events.Record(e)
}

// endpoint returns where the storage of a group listens on a node, or "" if that is unknown.
func (s *Shards) endpoint(g *Group, node uint64) string {
	if base.NodeID(node) == s.cfg.Node {
		return g.Endpoint
	}
	for _, n := range s.nodes.Nodes() {
		for _, a := range n.Agents {
			if n.NodeId == node && a.Group == g.Name {
				return a.Endpoint
			}
		}
	}
	return ""
}

func (s *Shards) awaitSettings(ctx context.Context, g *Group) error {
	if _, ok := g.Storage.(shard.Configurable); !ok || s.configured == nil {
		return nil
	}
	if a, ok := g.Storage.(*agent); ok && a.lacksFeature(agentwire.FeatureConfigure) {
		return nil
	}
	select {
	case <-s.configured:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// hasOwners reports whether the node has a dataless group. Owners work without requests, so their shards are always in
// use.
func (s *Shards) hasOwners() bool {
	return slices.ContainsFunc(s.cfg.Groups, func(g Group) bool { return g.IsDataless() })
}
