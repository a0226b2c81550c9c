package eval_test

import (
	"bytes"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/kv/versioncache"
)

// testRange is the range of newEnv.
const testRange base.RangeID = 9

// grant writes a lease as its anchor range stores it.
func grant(t fataler, e engine.Engine, id int64) {
	t.Helper()
	raw, err := proto.Marshal(&kvpb.LeaseRecord{Id: id, Ttl: 10, GrantedRevision: 1})
	noError(t, err)
	b := e.NewBatch()
	noError(t, b.Set(keys.RangeLease(testRange, id), raw))
	noError(t, b.CommitNoSync())
	noError(t, b.Close())
}

// checkIndex compares the lease index with the latest versions of all keys.
func checkIndex(t fataler, r engine.Reader, env *eval.Env) {
	t.Helper()
	want := map[string]bool{}
	resp, err := eval.Range(r, env, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	noError(t, err)
	for _, kv := range resp.Kvs {
		if kv.Lease != 0 {
			want[string(keys.RangeLeaseKey(env.Range, kv.Lease, kv.Key))] = true
		}
	}
	span := keys.RangeLeaseKeysSpan(env.Range)
	it, err := r.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
	noError(t, err)
	for ok := it.First(); ok; ok = it.Next() {
		if !want[string(it.Key())] {
			t.Fatalf("the index has the wrong entry %s", keys.Pretty(it.Key()))
		}
		delete(want, string(it.Key()))
	}
	noError(t, it.Error())
	noError(t, it.Close())
	for k := range want {
		t.Fatalf("the index lacks the entry %s", keys.Pretty([]byte(k)))
	}
}

// TestDeleteLeasedDeletesKeysOfOneLease: the keys of a lease are deleted in one revision, in key order, and no keys of
// other leases.
func TestDeleteLeasedDeletesKeysOfOneLease(t *testing.T) {
	e := engine.NewMem()
	env := newEnv(base.KeyspaceDefault)
	grant(t, e, 3)
	grant(t, e, -4)
	b := e.NewIndexedBatch()
	p := eval.NewApplier(b)
	p.UseCache(eval.NewLatestVersions(versioncache.New(0, 0).NewScope()))
	put := func(key string, lease int64) {
		t.Helper()
		raw, err := proto.Marshal(&pb.PutRequest{Key: []byte(key), Value: []byte("v"), Lease: lease})
		noError(t, err)
		_, err = p.Apply(env, &kvpb.Command{Body: &kvpb.Command_Put{Put: raw}})
		noError(t, err)
	}
	for _, k := range []string{"d", "b", "a\x00", "a", "moved"} {
		put(k, 3)
	}
	put("other", -4)
	put("moved", -4)
	put("none", 0)
	before := env.Counters.Revision
	var events []eval.Event
	env.Events = &events
	n, err := p.DeleteLeased(env, 3)
	noError(t, err)
	if n != 4 || env.Counters.Revision != before+1 {
		t.Fatalf("got %d deleted keys at revision %d, want 4 at the revision after %d",
			n, env.Counters.Revision, before)
	}
	for i, want := range []string{"a", "a\x00", "b", "d"} {
		if ev := events[i]; string(ev.Key) != want || !ev.Record.Tombstone ||
			ev.Record.Sub != 0 || ev.Record.Mod != before+1 {
			t.Errorf("event %d: got %q %+v", i, ev.Key, ev.Record)
		}
	}
	if n, err := p.DeleteLeased(env, 3); n != 0 || err != nil || env.Counters.Revision != before+1 {
		t.Fatalf("second deletion: got %d keys, error %v, revision %d", n, err, env.Counters.Revision)
	}
	checkIndex(t, b, env)
	held, next, err := eval.ReadLeaseKeys(b, newEnv(base.KeyspaceDefault), -4, nil, 1)
	if err != nil || len(held) != 1 || string(held[0]) != "moved" || string(next) != "other" {
		t.Fatalf("first page: got keys %q, next %q, error %v", held, next, err)
	}
	held, next, err = eval.ReadLeaseKeys(b, newEnv(base.KeyspaceDefault), -4, next, 1)
	if err != nil || len(held) != 1 || string(held[0]) != "other" || next != nil {
		t.Fatalf("last page: got keys %q, next %q, error %v", held, next, err)
	}
	noError(t, p.Close())
	noError(t, b.Close())
}

// TestReadLeasesReturnsAllInOrder: pages contain all leases, ordered by id as an unsigned number.
func TestReadLeasesReturnsAllInOrder(t *testing.T) {
	e := engine.NewMem()
	want := []int64{1, 2, 1 << 40, 1<<63 - 1, -1 << 63, -1}
	for _, id := range want {
		grant(t, e, id)
	}
	for limit := 1; limit <= len(want)+1; limit++ {
		var got []int64
		for from := int64(0); ; {
			page, next, err := eval.ReadLeases(e, testRange, from, limit)
			noError(t, err)
			for _, rec := range page {
				got = append(got, rec.Id)
			}
			from = next
			if from == 0 {
				break
			}
		}
		for i := range want {
			if len(got) != len(want) || got[i] != want[i] {
				t.Fatalf("pages of %d leases: got %x, want %x", limit, got, want)
			}
		}
	}
	if !bytes.Equal(eval.LeaseAnchor(-1), bytes.Repeat([]byte{0xff}, 8)) {
		t.Error("LeaseAnchor(-1): want eight bytes 0xff")
	}
}
