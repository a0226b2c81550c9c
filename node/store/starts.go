package store

import (
	"errors"
	"maps"
	"math"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/liveness"
)

// StartLog records the latest process start of every node that connects to this node. If a node later runs on an old
// copy of its store, its lineage lacks that start, and the StartLog rejects it (meta/liveness). It is safe for
// concurrent use.
type StartLog struct {
	eng engine.Engine

	admitting sync.Mutex // held while starts are written; locked before mu

	mu      sync.RWMutex
	seen    map[base.NodeID]*metapb.Start // about 30 bytes for each node that ever connected
	unsaved map[base.NodeID]bool          // the nodes whose stamp is higher than on the disk
}

// OpenStartLog loads the recorded starts.
func OpenStartLog(eng engine.Engine) (*StartLog, error) {
	w := &StartLog{eng: eng, seen: make(map[base.NodeID]*metapb.Start), unsaved: make(map[base.NodeID]bool)}
	span := keys.StoreSeenSpan()
	it, err := eng.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
	if err != nil {
		return nil, err
	}
	defer it.Close()
	for ok := it.First(); ok; ok = it.Next() {
		v, err := it.Value()
		if err != nil {
			return nil, err
		}
		s := &metapb.Start{}
		id, ok := keys.DecodeStoreSeen(it.Key())
		if !ok {
			err = errors.New("invalid key")
		} else {
			err = proto.Unmarshal(v, s)
		}
		if err != nil {
			return nil, &base.Corruption{Where: keys.Pretty(it.Key()), Cause: err}
		}
		w.seen[id] = s
	}
	return w, it.Error()
}

// Newest returns the latest admitted start of a node, or nil. It must not be modified.
func (w *StartLog) Newest(id base.NodeID) *metapb.Start {
	w.mu.RLock()
	defer w.mu.RUnlock()
	return w.seen[id]
}

// Admit durably records the latest start of a node's store. It returns *liveness.MissingStart if an earlier start of
// the node happened on another copy of the store.
func (w *StartLog) Admit(id base.NodeID, l *metapb.Lineage) error {
	start := liveness.NewestStart(l)
	if liveness.IsSameStart(w.Newest(id), start) {
		return nil
	}
	w.admitting.Lock()
	defer w.admitting.Unlock()
	seen := w.Newest(id)
	if err := liveness.CheckStarts(l, seen); err != nil || liveness.IsSameStart(seen, start) {
		return err
	}
	b := w.eng.NewBatch()
	defer b.Close()
	if err := setProto(b, keys.StoreSeen(id), start); err != nil {
		return err
	}
	if err := commitSync(b); err != nil {
		return err
	}
	w.mu.Lock()
	w.seen[id] = start
	w.mu.Unlock()
	return nil
}

// recordStamp records the stamp that the admitted start of a node has sent, in memory. It reports whether the stamp is
// new.
func (w *StartLog) recordStamp(id base.NodeID, inc base.Incarnation, stamp uint64) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	seen := w.seen[id]
	if seen == nil || seen.Count != uint64(inc) || stamp <= seen.Stamp {
		return false
	}
	w.seen[id] = &metapb.Start{Count: seen.Count, Id: seen.Id, Stamp: stamp}
	w.unsaved[id] = true
	return true
}

// saveStamps writes the results of recordStamp. It needs no sync, because an earlier stamp raises no false alarm.
func (w *StartLog) saveStamps() error {
	w.admitting.Lock()
	defer w.admitting.Unlock()
	w.mu.Lock()
	ids := slices.Sorted(maps.Keys(w.unsaved))
	clear(w.unsaved)
	w.mu.Unlock()
	if len(ids) == 0 {
		return nil
	}
	b := w.eng.NewBatch()
	defer b.Close()
	for _, id := range ids {
		if err := setProto(b, keys.StoreSeen(id), w.Newest(id)); err != nil {
			return err
		}
	}
	return b.CommitNoSync()
}

// DeclareLost records in the store of a stopped node that other nodes are lost permanently. This node then never admits
// their stores: if one returns, it is rejected when it connects, before it can vote.
func DeclareLost(eng engine.Engine, nodes []uint64) error {
	b := eng.NewBatch()
	defer b.Close()
	for _, id := range nodes {
		lost := &metapb.Start{Count: math.MaxUint64, DeclaredLost: true}
		if err := setProto(b, keys.StoreSeen(base.NodeID(id)), lost); err != nil {
			return err
		}
	}
	return commitSync(b)
}
