package maintenance

import (
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/store"
)

// Divergences holds the findings that replicas of this node differ from others. They are in the node's own store, so
// they survive restarts, and disappear when the store is replaced. It is safe for concurrent use.
type Divergences struct {
	engine     engine.Engine
	quarantine *store.Quarantine
	log        *slog.Logger

	mu     sync.Mutex // serializes changes
	stored atomic.Pointer[nodepb.Divergences]
}

// loadDivergences reads the findings, and restores the quarantine. Call it before the store starts.
func loadDivergences(e engine.Engine, q *store.Quarantine, log *slog.Logger) (*Divergences, error) {
	raw, err := e.Get(keys.StoreDivergences())
	if err != nil && !errors.Is(err, engine.ErrNotFound) {
		return nil, err
	}
	stored := &nodepb.Divergences{}
	if err := proto.Unmarshal(raw, stored); err != nil {
		return nil, &base.Corruption{Where: keys.Pretty(keys.StoreDivergences()), Cause: err}
	}
	d := &Divergences{engine: e, quarantine: q, log: log}
	d.publish(stored)
	return d, nil
}

// Warnings returns a warning for each local replica that has keys of a finding.
func (d *Divergences) Warnings() (out []*clusterpb.Warning) {
	var ids []base.RangeID
	for _, found := range d.all() {
		for _, r := range d.quarantine.Overlapping(found.Range) {
			ids = append(ids, base.RangeID(r.RangeId))
		}
	}
	slices.Sort(ids)
	for _, id := range slices.Compact(ids) {
		w := &clusterpb.Warning{
			Kind:  "replica-differs",
			Cause: fmt.Sprintf("its replica of %s differs from another, and no majority shows which is right", id),
			Next:  "bring all nodes back, and run cairn debug check",
		}
		if d.quarantine.Has(id) {
			w.Cause = fmt.Sprintf("its replica of %s differs from the majority, and serves no reads", id)
			w.Next = "cairn debug check shows the first difference, and how to replace the node's store"
		}
		out = append(out, w)
	}
	return out
}

func (d *Divergences) all() []*nodepb.Divergence { return d.stored.Load().Divergences }

// add stores a finding, unless it is known. A replica stays outvoted even if a later comparison reaches no majority.
func (d *Divergences) add(found *nodepb.Divergence) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	sameKeys := func(o *nodepb.Divergence) bool {
		return o.Range.KeyspaceId == found.Range.KeyspaceId && desc.SameSpan(o.Range, found.Range)
	}
	if i := slices.IndexFunc(d.all(), sameKeys); i >= 0 && (d.all()[i].Outvoted || !found.Outvoted) {
		return nil
	}
	d.log.Error("a replica of this node differs from others; run cairn debug check",
		"range", base.RangeID(found.Range.RangeId), "outvoted", found.Outvoted)
	return d.save(append(slices.DeleteFunc(slices.Clone(d.all()), sameKeys), found))
}

// remove deletes a finding that all has returned.
func (d *Divergences) remove(found *nodepb.Divergence) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.log.Info("a replica that differed was repaired or removed", "range", base.RangeID(found.Range.RangeId))
	return d.save(slices.DeleteFunc(slices.Clone(d.all()), func(o *nodepb.Divergence) bool { return o == found }))
}

func (d *Divergences) save(all []*nodepb.Divergence) error {
	stored := &nodepb.Divergences{Divergences: all}
	d.publish(stored)
	raw, err := proto.Marshal(stored)
	if err != nil {
		return err
	}
	return setDurably(d.engine, keys.StoreDivergences(), raw)
}

func (d *Divergences) publish(stored *nodepb.Divergences) {
	var outvoted []*metapb.RangeDescriptor
	for _, found := range stored.Divergences {
		if found.Outvoted {
			outvoted = append(outvoted, found.Range)
		}
	}
	d.quarantine.Set(outvoted)
	d.stored.Store(stored)
}

func setDurably(e engine.Engine, key, value []byte) error {
	b := e.NewBatch()
	defer b.Close()
	if err := b.Set(key, value); err != nil {
		return err
	}
	wait, err := b.CommitSync()
	if err != nil {
		return err
	}
	return wait()
}
