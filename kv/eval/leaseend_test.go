package eval_test

import (
	"fmt"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/versioncache"
)

// TestDeleteLeasedMatchesDeletionOfEachKey: the end of a lease has the same effect on each of its keys as a deletion of
// the key: a tombstone in a common revision, an event with the previous version, and version 1 for the next put,
// whether in the same batch or later. The lease may have any number of keys, at any positions among others.
func TestDeleteLeasedMatchesDeletionOfEachKey(t *testing.T) {
	for _, kind := range engineKinds {
		t.Run(kind.name, func(t *testing.T) {
			e := kind.open(t)
			rapid.Check(t, func(t *rapid.T) {
				wipe(t, e)
				m := &leasedKeys{
					T:       t,
					engine:  e,
					env:     newEnv(base.KeyspaceDefault),
					leaseOf: map[string]int64{},
					version: map[string]int64{},
				}
				m.fill()
				m.end()
			})
		})
	}
}

type leasedKeys struct {
	*rapid.T
	engine  engine.Engine
	env     *eval.Env
	applier *eval.Applier
	// leaseOf has the lease of each key, or 0. version has the number of puts since the key's creation.
	leaseOf, version map[string]int64
}

func (m *leasedKeys) begin() engine.Batch {
	b := m.engine.NewIndexedBatch()
	m.applier = eval.NewApplier(b)
	return b
}

func (m *leasedKeys) commit(b engine.Batch) {
	noError(m, m.applier.Close())
	noError(m, b.CommitNoSync())
	noError(m, b.Close())
}

func (m *leasedKeys) put(key string, lease int64) {
	raw, err := proto.Marshal(&pb.PutRequest{Key: []byte(key), Value: []byte("of " + key), Lease: lease})
	noError(m, err)
	_, err = m.applier.Apply(m.env, &kvpb.Command{Body: &kvpb.Command_Put{Put: raw}})
	noError(m, err)
	m.leaseOf[key] = lease
	m.version[key]++
}

// fill puts keys. A run of them has many or few keys of lease 3, and some keys are put several times.
func (m *leasedKeys) fill() {
	grant(m, m.engine, 3)
	grant(m, m.engine, 4)
	b := m.begin()
	at := 0
	for range rapid.IntRange(1, 4).Draw(m.T, "runs") {
		one := rapid.SampledFrom([]int{1, 1, 2, 7, 40}).Draw(m.T, "one in")
		for range rapid.IntRange(0, 150).Draw(m.T, "keys") {
			key, lease := fmt.Sprintf("k%05d", at), int64(at%3/2*4)
			if at%one == 0 {
				lease = 3
			}
			for range rapid.SampledFrom([]int{1, 1, 1, 3}).Draw(m.T, "versions") {
				m.put(key, lease)
			}
			at++
		}
		if rapid.Bool().Draw(m.T, "commit") {
			m.commit(b)
			b = m.begin()
		}
	}
	m.commit(b)
}

// end ends lease 3.
func (m *leasedKeys) end() {
	var events []eval.Event
	m.env.Events, m.env.WantPrev = &events, rapid.Bool().Draw(m.T, "prev")
	heads := eval.NewLatestVersions(versioncache.New(0, 0).NewScope())
	b := m.begin()
	m.applier.UseCache(heads)
	m.put("k00000", 3)
	m.put("zz", 3)
	events = nil
	before := m.env.Counters.Revision
	n, err := m.applier.DeleteLeased(m.env, 3)
	noError(m, err)
	want := 0
	for _, lease := range m.leaseOf {
		if lease == 3 {
			want++
		}
	}
	if n != want || len(events) != want || m.env.Counters.Revision != before+1 {
		m.Fatalf("got %d deleted keys and %d events, want %d; revision %d after %d",
			n, len(events), want, m.env.Counters.Revision, before)
	}
	for i, ev := range events {
		ok := ev.Record.Tombstone && ev.Record.Mod == before+1 && ev.Record.Sub == 0 &&
			m.leaseOf[string(ev.Key)] == 3 &&
			(i == 0 || string(events[i-1].Key) < string(ev.Key)) && (ev.Prev != nil) == m.env.WantPrev
		if !ok || ev.Prev != nil && (string(ev.Prev.Value) != "of "+string(ev.Key) || ev.Prev.Lease != 3) {
			m.Fatalf("event %d: got %+v, previous version %+v", i, ev, ev.Prev)
		}
	}
	m.env.Events = nil
	m.check(b, len(m.leaseOf)-want)
	m.putAgain()
	m.check(b, len(m.leaseOf))
	m.commit(b)
	m.check(m.engine, len(m.leaseOf))
}

// check compares all keys with the expected ones.
func (m *leasedKeys) check(r engine.Reader, want int) {
	checkIndex(m, r, m.env)
	resp, err := eval.Range(r, m.env, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	noError(m, err)
	if len(resp.Kvs) != want {
		m.Fatalf("got %d keys, want %d", len(resp.Kvs), want)
	}
	for _, kv := range resp.Kvs {
		if k := string(kv.Key); kv.Lease != m.leaseOf[k] || kv.Version != m.version[k] {
			m.Fatalf("key %q: got lease %d, version %d; want lease %d, version %d",
				k, kv.Lease, kv.Version, m.leaseOf[k], m.version[k])
		}
	}
}

// putAgain puts every deleted key, which starts at version 1.
func (m *leasedKeys) putAgain() {
	for key, lease := range m.leaseOf {
		if lease == 3 {
			m.version[key] = 0
			m.put(key, lease)
		}
	}
}
