package store

import (
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

// startSingleNode starts the store of a cluster of one node.
func startSingleNode(t *testing.T, eng engine.Engine, incarnation base.Incarnation) *Store {
	t.Helper()
	s, err := New(Config{Engine: eng, Node: 1, Incarnation: incarnation, OnFatal: func(err error) { t.Error(err) }})
	if err != nil {
		t.Fatal(err)
	}
	if err := s.Start(nil); err != nil {
		t.Fatal(err)
	}
	return s
}

// bootstrappedEngine returns an engine with the first ranges of a cluster of one node.
func bootstrappedEngine(t testing.TB) *engine.Mem {
	t.Helper()
	eng := engine.NewMem()
	id := &metapb.StoreIdentity{ClusterId: 7, NodeId: 1, StoreUuid: make([]byte, 16), Format: FormatVersion}
	if err := Bootstrap(eng, id, &metapb.NodeRecord{NodeId: 1}); err != nil {
		t.Fatal(err)
	}
	return eng
}

// command proposes a command to the default range until that has a leader, and returns the response.
func command(t *testing.T, s *Store, cmd *kvpb.Command) (proto.Message, error) {
	t.Helper()
	data, err := proto.Marshal(cmd)
	if err != nil {
		t.Fatal(err)
	}
	type answer struct {
		m   proto.Message
		err error
	}
	deadline := time.Now().Add(10 * time.Second)
	for {
		ch := make(chan answer, 1)
		s.Enqueue(raftgroup.Proposal{Range: base.RangeDefault, Data: data},
			Now().Add(5*time.Second), func(m proto.Message, err error) {
				ch <- answer{m, err}
			})
		a := <-ch
		if _, again := a.err.(*base.NotLeader); !again || time.Now().After(deadline) {
			return a.m, a.err
		}
	}
}

func put(t *testing.T, s *Store, key, value string) {
	t.Helper()
	raw, err := proto.Marshal(&pb.PutRequest{Key: []byte(key), Value: []byte(value)})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := command(t, s, &kvpb.Command{Body: &kvpb.Command_Put{Put: raw}}); err != nil {
		t.Fatal(err)
	}
}

func versions(t *testing.T, eng engine.Engine) int {
	t.Helper()
	span := keys.KeyspaceSpan(base.KeyspaceDefault)
	it, err := eng.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
	if err != nil {
		t.Fatal(err)
	}
	defer it.Close()
	n := 0
	for ok := it.First(); ok; ok = it.Next() {
		n++
	}
	return n
}

// The compactor removes invisible versions in the background, also after a restart.
func TestCompactionRemovesVersions(t *testing.T) {
	eng := bootstrappedEngine(t)
	s := startSingleNode(t, eng, 1)
	for i := range 50 {
		put(t, s, fmt.Sprint("key", i%5), fmt.Sprint(i))
	}
	if n := versions(t, eng); n != 50 {
		t.Fatalf("before the compaction: got %d versions, want 50", n)
	}
	s.compactor.cancel() // as if the process had ended before compacting
	raw, err := proto.Marshal(&pb.CompactionRequest{Revision: 51})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := command(t, s, &kvpb.Command{Body: &kvpb.Command_Compaction{Compaction: raw}}); err != nil {
		t.Fatal(err)
	}
	s.Stop()
	s = startSingleNode(t, eng, 2)
	defer s.Stop()
	deadline := time.NewTimer(20 * time.Second)
	defer deadline.Stop()
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for versions(t, eng) != 5 {
		select {
		case <-tick.C:
		case <-deadline.C:
			t.Fatalf("after the compaction: got %d versions, want the latest of each of 5 keys", versions(t, eng))
		}
	}
	out := &pb.RangeResponse{}
	if err := s.Read(base.RangeDefault, &pb.RangeRequest{Key: []byte("key3")}, out); err != nil ||
		string(out.Kvs[0].Value) != "48" {
		t.Errorf("read of key3: got %v, error %v; want the value 48", out, err)
	}
	if err := s.Read(base.RangeDefault, &pb.RangeRequest{Key: []byte("key3"), Revision: 20}, out); err == nil {
		t.Error("read at a compacted revision: got no error")
	}
}

// If a snapshot has replaced the state since a compaction step read it, the step writes nothing. Otherwise it could
// delete a tombstone of the snapshot, and not the older versions under it.
func TestCompactionStopsAfterSnapshot(t *testing.T) {
	eng := bootstrappedEngine(t)
	s := startSingleNode(t, eng, 1)
	defer s.Stop()
	s.compactor.cancel() // only the test takes steps
	put(t, s, "key", "old")
	put(t, s, "key", "new")
	before := s.replica(base.RangeDefault)
	b := eng.NewBatch()
	must(t, b.Set(keys.RangeCounters(base.RangeDefault), eval.Counters{Revision: 3, Compacted: 3}.Marshal()))
	must(t, b.CommitNoSync())
	if err := s.load(base.RangeDefault); err != nil { // as the installation of a snapshot does
		t.Fatal(err)
	}
	view := s.View(base.RangeDefault)
	if _, gone, err := s.compactor.stepOne(base.RangeDefault, before, view, nil); !gone || err != nil {
		t.Errorf("step for a replaced state: got gone %t, error %v; want true", gone, err)
	}
	if n := versions(t, eng); n != 2 {
		t.Errorf("after it: got %d versions, want 2", n)
	}
	wider := *view
	wider.Descriptor = desc.Clone(view.Descriptor)
	wider.Descriptor.End = []byte("z") // as if the range had been split since
	if _, gone, err := s.compactor.stepOne(base.RangeDefault, s.replica(base.RangeDefault), &wider, nil); !gone ||
		err != nil {
		t.Errorf("step for another span: got gone %t, error %v; want true", gone, err)
	}
	if _, gone, err := s.compactor.stepOne(base.RangeDefault, s.replica(base.RangeDefault), view, nil); gone ||
		err != nil {
		t.Errorf("step for the current state: got gone %t, error %v; want false", gone, err)
	}
	if n := versions(t, eng); n != 1 {
		t.Errorf("after it: got %d versions, want 1", n)
	}
}
