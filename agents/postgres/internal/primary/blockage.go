package primary

import (
	"slices"
	"sync"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/shard"
)

// source names a watcher that can find the primary blocked. If several do, the first one supplies the text.
type source int

const (
	fromDisk source = iota
	fromPostmaster
	fromQueries
	fromLogins
	numSources
)

// blockage combines the verdicts of the watchers into one condition.
type blockage struct {
	mu       sync.Mutex
	verdicts [numSources]verdict
	present  shard.Condition // zero unless the primary is blocked
}

// update records a watcher's latest verdict. The condition stays busy until it ends: when a frozen disk thaws, the
// watchers notice that one after another, and the last one must not cut Cairn's patience short.
func (b *blockage) update(from source, v verdict) {
	b.verdicts[from] = v
	first := slices.IndexFunc(b.verdicts[:], func(v verdict) bool { return v.action == block })
	if first < 0 {
		b.present = shard.Condition{}
		return
	}
	b.present = shard.Condition{
		Kind:   "blocked",
		Text:   b.verdicts[first].reason.Error(),
		Effect: shard.Blocked,
		Busy:   b.present.Busy || v.action == block && v.busy,
		Hung:   b.verdicts[first].hung,
	}
}

// reportBlockage tells Cairn whether a watcher finds the primary blocked. It reads only memory.
func (p *Task) reportBlockage(from source, v verdict) {
	b := &p.blockage
	b.mu.Lock()
	defer b.mu.Unlock()
	before := b.present
	b.update(from, v)
	if b.present == before {
		return
	}
	if b.present.Effect == shard.Blocked {
		p.local.Log().Warn("the primary is blocked", "reason", b.present.Text, "busy", b.present.Busy)
	} else {
		p.local.Log().Info("the primary is no longer blocked")
	}
	p.local.Observe(func(o *local.Observation) { o.Blockage = b.present })
	p.term.Members.Load().Notify()
}
