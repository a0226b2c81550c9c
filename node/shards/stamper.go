package shards

import (
	"context"
	"fmt"
	"maps"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
)

// stamper advances the stamps of one storage's copies, and passes them to those copies (rollback.go). That call syncs
// the database's disk whenever the database writes, so it also shows whether that disk hangs or is slow. That
// is ignored for a shard.Raft, which replaces a leader with such a disk itself.
type stamper struct {
	host     *host
	registry *registry
	group    *localGroup
	storage  shard.Stamper

	unrecorded map[shard.ID]advancedStamp // only the goroutine of run uses it
	hung       atomic.Bool                // the present call has lasted too long

	syncTimes leadership.SyncTimes // only the goroutine of run uses it
	usualSync atomic.Int64         // its median, as a time.Duration
}

// newStamper returns the stamper of a group, or nil if its storage is not a shard.Stamper.
func newStamper(h *host, reg *registry, g *localGroup) *stamper {
	storage, ok := g.database().(shard.Stamper)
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
		stamps := s.advance()
		for id, stamp := range stamps {
			s.unrecorded[id] = advancedStamp{stamp, calledAt}
		}
		if len(stamps) > 0 && s.group.raft() == nil { // without stamps, the storage has written nothing
			s.onSynced(time.Since(calledAt), stamps)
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
	defer s.setHung(false)
	for waited := stampInterval; ; waited += stampInterval {
		select {
		case stamps := <-result:
			return stamps
		case <-time.After(stampInterval):
		case <-s.host.ctx.Done():
			return nil
		}
		if waited >= hungDiskTimeout && s.group.raft() == nil {
			s.setHung(true)
		}
	}
}

func (s *stamper) setHung(hung bool) {
	if s.hung.Swap(hung) != hung {
		s.group.vitals.updateLeaders()
	}
}

// onSynced records the duration of a call. If the disk is slow, it tells the leaders of the copies that were active.
func (s *stamper) onSynced(took time.Duration, active map[shard.ID]shard.Stamp) {
	s.syncTimes.Observe(took, s.host.store.Now())
	s.usualSync.Store(int64(s.syncTimes.Median()))
	slow := s.syncTimes.Slow()
	if slow == 0 {
		return
	}
	s.host.spawn(func() {
		ctx, cancel := context.WithTimeout(s.host.ctx, stampInterval)
		defer cancel()
		var calls errgroup.Group
		calls.SetLimit(concurrentHolders)
		for id := range active {
			if c := s.registry.owner(shardName{s.group.Name, id}); c != nil {
				calls.Go(func() error {
					c.inSync.reportSlowDisk(ctx, slow)
					return nil
				})
			}
		}
		_ = calls.Wait() // no call returns an error
	})
}

// usualSyncTime returns how long the storage's latest synced writes took, or 0 if that is unknown. s may be nil.
func (s *stamper) usualSyncTime() time.Duration {
	if s == nil {
		return 0
	}
	return time.Duration(s.usualSync.Load())
}

// problem returns a description of the storage's disk if it hangs, and otherwise "". s may be nil.
func (s *stamper) problem() string {
	if s == nil || !s.hung.Load() {
		return ""
	}
	return fmt.Sprintf("the database has not completed a write for over %s: check its disk", hungDiskTimeout)
}
