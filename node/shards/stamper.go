package shards

import (
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/shard"
)

// stamper advances the stamps of one storage's copies, and passes them to those copies (rollback.go). That call syncs
// the database's disk whenever the database writes, so it also shows whether that disk hangs.
type stamper struct {
	host     *host
	registry *registry
	group    *localGroup
	storage  shard.Stamper

	unrecorded map[shard.ID]advancedStamp // only the goroutine of run uses it
	hung       atomic.Bool                // the present call has lasted too long
}

// newStamper returns the stamper of a group, or nil if its storage is not a shard.Stamper.
func newStamper(h *host, reg *registry, g *localGroup) *stamper {
	storage, ok := g.Storage.(shard.Stamper)
	if !ok {
		return nil
	}
	return &stamper{host: h, registry: reg, group: g, storage: storage, unrecorded: map[shard.ID]advancedStamp{}}
}

func (s *stamper) run() {
	for {
		select {
		case <-periodic.After(s.host.node, stampInterval):
		case <-s.host.ctx.Done():
			return
		}
		calledAt := time.Now()
		for id, stamp := range s.advance() {
			s.unrecorded[id] = advancedStamp{stamp, calledAt}
		}
		maps.DeleteFunc(s.unrecorded, func(id shard.ID, a advancedStamp) bool {
			c := s.registry.owner(shardName{s.group.Name, id})
			return c == nil || c.rollback.onAdvanced(a)
		})
	}
}

// advance calls the storage. The call has no timeout, because the next one would only wait for the same disk. advance
// counts intervals instead of reading the clock, so that a pause of this process is not blamed on the disk.
func (s *stamper) advance() map[shard.ID]shard.Stamp {
	result := make(chan map[shard.ID]shard.Stamp, 1)
	s.host.wg.Go(func() {
		stamps, _ := s.storage.AdvanceStamps(s.host.ctx) // a storage reports its failures in Status
		result <- stamps
	})
	defer s.hung.Store(false)
	for waited := stampInterval; ; waited += stampInterval {
		select {
		case stamps := <-result:
			return stamps
		case <-time.After(stampInterval):
		case <-s.host.ctx.Done():
			return nil
		}
		if waited >= hungDiskTimeout+s.host.failoverAfter(s.group) {
			s.hung.Store(true)
			s.replaceLeaders()
		}
	}
}

// problem returns a description of the storage's disk if it hangs, and otherwise "". s may be nil.
func (s *stamper) problem() string {
	if s == nil || !s.hung.Load() {
		return ""
	}
	return fmt.Sprintf("the database has not completed a write for over %s: check its disk", hungDiskTimeout)
}

// replaceLeaders ends the epochs of the local leaders. It keeps a leader that has no successor, or whose shard is
// paused, because that leader may still serve reads.
func (s *stamper) replaceLeaders() {
	for _, c := range s.registry.ofGroup(s.group) {
		if c.serving.Load() == nil {
			continue
		}
		d := c.descriptor()
		maySucceed := func(r *metapb.Replica) bool {
			node := base.NodeID(r.NodeId)
			return node != s.host.node && desc.CanLead(d, r) && s.host.store.SupportedBy(node)
		}
		if !d.GetShard().GetPaused() && slices.ContainsFunc(d.GetReplicas(), maySucceed) {
			c.onFailed(s.problem())
		}
	}
}
