package shardkv

import (
	"testing"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// Under heavy load, more writes are in flight than one message carries, so no follower ever reaches the end of the log.
// Cairn must still be able to split and move the shard.
func TestFollowerIsCaughtUpDespiteWritesInFlight(t *testing.T) {
	for _, acknowledged := range []bool{false, true} {
		s := newSolo(t, shard.ByKey)
		r := s.db.lockCopy(0, false /* create */)
		member, conn := shard.Member{Replica: 2}, &stream{newQueue(), func() {}}
		fetchAfter := func(offset uint64) {
			r.onFetch(conn, &kvpb.Fetch{Epoch: r.meta.Epoch, Replica: member.Replica, Last: r.positionAt(offset)})
		}
		start := r.meta.Last.Offset
		fetchAfter(start)
		txn := encode(&kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte("k"), Value: make([]byte, maxTxnBytes/2)}}})
		for range 16 {
			r.append(&kvpb.Record{Epoch: r.meta.Epoch, Txn: txn})
		}
		if acknowledged {
			r.leader.synced = r.meta.Last.Offset
			r.advanceCommit()
		}
		fetchAfter(start + uint64(len(r.answer(r.follower(member)).Records)))
		if got := r.isCaughtUp(r.follower(member)); got == acknowledged {
			t.Errorf("the follower lacks writes (acknowledged: %t): got caught up %t, want %t", acknowledged, got, !got)
		}
		r.mu.Unlock()
	}
}
