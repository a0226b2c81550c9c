package lease

import (
	"bytes"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/node/store"
)

// pausingEngine pauses the reader of each page of the default range's leases, once the content of the page is fixed.
type pausingEngine struct {
	engine.Engine
	pausing atomic.Bool
	resume  chan struct{}
}

func (e *pausingEngine) NewIter(o engine.IterOptions) (engine.Iterator, error) {
	it, err := e.Engine.NewIter(o)
	if e.pausing.Load() && bytes.Equal(o.Upper, keys.RangeLeaseSpan(base.RangeDefault, 0).End) {
		<-e.resume
	}
	return it, err
}

// After a split or merge, the leader reads its leases again while it answers queries.
func TestRereadDoesNotReviveRevokedLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		eng := &pausingEngine{Engine: engine.NewMem(), resume: make(chan struct{})}
		w := newWorldOn(t, eng, 0)
		defer close(eng.resume)
		w.awaitLeadership()
		w.grant(1, 60)
		merged := eng.NewBatch() // enough leases for a second page
		for id := int64(2); id <= leaseQueryIDs+1; id++ {
			raw, err := proto.Marshal(&kvpb.LeaseRecord{Id: id, Ttl: 60, GrantedRevision: 1})
			must(t, err)
			must(t, merged.Set(keys.RangeLease(base.RangeDefault, id), raw))
		}
		must(t, merged.CommitNoSync())
		must(t, merged.Close())

		eng.pausing.Store(true)
		w.lessor.OnApplied(store.Applied{Range: base.RangeDefault, LeasesMoved: true})
		synctest.Wait() // the first page has lease 1
		must(t, w.propose(&kvpb.Command{Body: &kvpb.Command_LeaseRevoke{LeaseRevoke: &kvpb.LeaseRevoke{Id: 1}}}))
		synctest.Wait()
		eng.resume <- struct{}{}
		synctest.Wait() // the first page is loaded, and the second is not
		a, err := w.query(&kvpb.QueryLeasesRequest{KeepAlive: []int64{1, 2}})
		if err != nil || a.KeptTtl[0] != 0 || a.KeptTtl[1] != 60 {
			t.Errorf("keep-alive of leases 1 (revoked) and 2: got TTLs %v, error %v; want 0 and 60",
				a.GetKeptTtl(), err)
		}
	})
}
