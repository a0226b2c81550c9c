package store

import (
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/keys"
)

// stamps lets peers recognize a copy of this store that was taken while the node ran (meta/liveness). It advances the
// store's stamp after the store has changed, and saves the stamps that peers have sent. An idle store writes nothing.
//
// A stamp is durable before any peer gets it, so no crash leaves a store with a lower stamp than a peer has seen.
type stamps struct {
	store   *Store
	disk    *Disk         // nil: the store has no stamps
	own     atomic.Uint64 // the latest durable stamp
	changed atomic.Bool   // the store has changed since that stamp
	wake    chan struct{} // capacity 1
}

// onChanged records that the store has written something that other nodes may rely on. It does not block.
func (st *stamps) onChanged() {
	if !st.changed.Load() {
		st.changed.Store(true)
		st.signal()
	}
}

// onReceived records the stamp of a peer's store. It does not block.
func (st *stamps) onReceived(from base.NodeID, inc base.Incarnation, stamp uint64) {
	if st.disk != nil && st.disk.Starts.recordStamp(from, inc, stamp) {
		st.signal()
	}
}

func (st *stamps) signal() {
	select {
	case st.wake <- struct{}{}:
	default:
	}
}

// run writes the stamps, at most once in each stampInterval.
func (st *stamps) run() {
	if st.disk == nil {
		return
	}
	lineage := proto.CloneOf(st.disk.Lineage())
	for {
		select {
		case <-st.wake:
		case <-st.store.stopped:
			return
		}
		select {
		case <-time.After(stampInterval):
		case <-st.store.stopped:
			return
		}
		if err := st.write(lineage); err != nil {
			st.store.fatal(err)
			return
		}
	}
}

// write saves the stamps of the peers. If the store has changed, it also advances the last stamp of l.
func (st *stamps) write(l *metapb.Lineage) error {
	if err := st.disk.Starts.saveStamps(); err != nil || !st.changed.Swap(false) {
		return err
	}
	stamp := &l.Stamps[len(l.Stamps)-1]
	*stamp++
	b := st.disk.NewBatch()
	defer b.Close()
	if err := setProto(b, keys.StoreLineage(), l); err != nil {
		return err
	}
	if err := commitSync(b); err != nil {
		return err
	}
	st.own.Store(*stamp)
	return nil
}
