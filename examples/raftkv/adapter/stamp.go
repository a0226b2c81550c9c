package adapter

import (
	"context"
	"math/rand/v2"
	"sync"

	"github.com/cairndb/cairn/shard"
)

// AdvanceStamps implements shard.Stamper, so that a member with an older disk cannot vote.
func (a *Adapter) AdvanceStamps(context.Context) (map[shard.ID]shard.Stamp, error) {
	next := func(stamp uint64) uint64 { return uint64(shard.Stamp(stamp).Next(rand.Uint64())) }
	all := map[shard.ID]shard.Stamp{}
	var mu sync.Mutex
	var wg sync.WaitGroup
	for id, m := range a.Host.Members() {
		wg.Go(func() { // each member has its own file, so their syncs overlap
			defer a.lock(shard.ID(id)).Unlock()
			if stamp := m.AdvanceStamp(next); stamp != 0 {
				mu.Lock()
				defer mu.Unlock()
				all[shard.ID(id)] = shard.Stamp(stamp)
			}
		})
	}
	wg.Wait()
	return all, nil
}

// admit compares the stamp of a member with the one that Cairn remembers. The shard is locked.
func (a *Adapter) admit(spec shard.RaftMember) error {
	isCurrent := func(stamp uint64) bool { return shard.Stamp(stamp).Includes(spec.Stamp) }
	return a.Host.Member(uint32(spec.Shard)).Admit(isCurrent)
}
