package membership

import (
	"cmp"
	"log/slog"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/store"
)

// Registry holds what this node knows of the cluster's nodes, merged by the rules of nodeInfo. It is persisted, so that
// the nodes find each other after all of them were stopped. It learns from connecting peers, gossip, `sys`, and
// responses of members.
type Registry struct {
	eng    engine.Engine
	logger *slog.Logger

	mu        sync.RWMutex
	nodes     map[base.NodeID]nodeInfo
	merged    map[base.NodeID]*metapb.NodeRecord // the result of merging, for each of nodes
	observers []func()                           // called after each change
}

// OpenRegistry returns a Registry with the contents of the store's address book.
func OpenRegistry(eng engine.Engine, logger *slog.Logger) (*Registry, error) {
	stored, err := store.ReadAddressBook(eng)
	if err != nil {
		return nil, err
	}
	reg := &Registry{
		eng:    eng,
		logger: logger,
		nodes:  make(map[base.NodeID]nodeInfo),
		merged: make(map[base.NodeID]*metapb.NodeRecord),
	}
	for _, r := range stored.Nodes {
		reg.put(base.NodeID(r.NodeId), reg.nodes[base.NodeID(r.NodeId)].withRecord(r))
	}
	for _, a := range stored.Heard {
		reg.put(base.NodeID(a.NodeId),
			reg.nodes[base.NodeID(a.NodeId)].withAddress(base.Incarnation(a.Incarnation), a.Address))
	}
	return reg, nil
}

// Address implements transport.Resolver. It returns no address for nodes that have left for good: another node may have
// it now.
func (reg *Registry) Address(id base.NodeID) (string, bool) {
	reg.mu.RLock()
	defer reg.mu.RUnlock()
	r := reg.merged[id]
	if r == nil || r.Address == "" || liveness.IsFinal(r.State) {
		return "", false
	}
	return r.Address, true
}

// OnChange adds a function that is called after each change. f must not block.
func (reg *Registry) OnChange(f func()) {
	reg.mu.Lock()
	reg.observers = append(reg.observers, f)
	reg.mu.Unlock()
}

// Learn merges records of `sys`, read by this node or by a member.
func (reg *Registry) Learn(records ...*metapb.NodeRecord) {
	reg.update(func() (fresh bool) {
		for _, r := range records {
			if id := base.NodeID(r.GetNodeId()); id != 0 {
				fresh = reg.put(id, reg.nodes[id].withRecord(r)) || fresh
			}
		}
		return fresh
	})
}

// LearnAddress merges the address that a node announced on connecting.
func (reg *Registry) LearnAddress(id base.NodeID, inc base.Incarnation, address string) {
	reg.OnNodeInfo(id, inc, address, nil)
}

// OnNodeInfo merges what a node announced about itself, possibly relayed by another: its address, and its record unless
// that is nil.
func (reg *Registry) OnNodeInfo(id base.NodeID, inc base.Incarnation, address string, record *metapb.NodeRecord) {
	reg.update(func() bool {
		k := reg.nodes[id].withAddress(inc, address)
		if record != nil {
			k = k.withHint(record)
		}
		return reg.put(id, k)
	})
}

// update calls add. If add reports a change, update persists the registry and calls the functions of OnChange.
func (reg *Registry) update(add func() (fresh bool)) {
	reg.mu.Lock()
	var observers []func()
	if add() {
		reg.save()
		observers = reg.observers
	}
	reg.mu.Unlock()
	for _, f := range observers {
		f()
	}
}

// put replaces what is known of a node, and reports whether its merged record changed.
func (reg *Registry) put(id base.NodeID, k nodeInfo) (changed bool) {
	old := reg.nodes[id]
	assert.Debug(old.record == nil || k.record != nil && !newer(old.record, k.record),
		"the registry returns to an older record of a node")
	assert.Debug(k.incarnation >= old.incarnation, "the registry returns to an older address of a node")
	merged := k.merged(id)
	changed = !proto.Equal(merged, reg.merged[id])
	reg.nodes[id], reg.merged[id] = k, merged
	return changed
}

// Record returns a node's newest known record of `sys`, or nil.
func (reg *Registry) Record(id base.NodeID) *metapb.NodeRecord {
	reg.mu.RLock()
	defer reg.mu.RUnlock()
	return reg.nodes[id].record
}

// Nodes returns the merged records of all nodes, sorted by id. They must not be modified.
func (reg *Registry) Nodes() []*metapb.NodeRecord {
	reg.mu.RLock()
	defer reg.mu.RUnlock()
	out := make([]*metapb.NodeRecord, 0, len(reg.merged))
	for _, r := range reg.merged {
		out = append(out, r)
	}
	slices.SortFunc(out, func(x, y *metapb.NodeRecord) int { return cmp.Compare(x.NodeId, y.NodeId) })
	return out
}

// save persists the registry. reg.mu is held.
func (reg *Registry) save() {
	stored := &metapb.AddressBook{}
	for id, k := range reg.nodes {
		if k.record != nil {
			stored.Nodes = append(stored.Nodes, k.record)
		}
		if k.hasNewAddress() {
			stored.Heard = append(stored.Heard, &metapb.NodeAddress{
				NodeId:      uint64(id),
				Incarnation: uint64(k.incarnation),
				Address:     k.address,
			})
		}
	}
	if err := store.WriteAddressBook(reg.eng, stored); err != nil {
		reg.logger.Warn("cannot store the address book", "error", err)
	}
}
