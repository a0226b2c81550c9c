package store

import (
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/watchhub"
	"github.com/cairndb/cairn/raftgroup"
)

func encodePut(b testing.TB, key []byte) []byte {
	put, err := proto.Marshal(&pb.PutRequest{Key: key, Value: make([]byte, 128)})
	must(b, err)
	cmd, err := proto.Marshal(&kvpb.Command{Body: &kvpb.Command_Put{Put: put}})
	must(b, err)
	return cmd
}

// benchStore returns a store in memory that has the only replica of a range of a sharded keyspace.
func benchStore(b *testing.B) *Store {
	eng := engine.NewMem()
	batch := eng.NewBatch()
	must(b, WriteReplica(batch, desctest.First(leftRange, splitSpace), 1))
	must(b, batch.CommitNoSync())
	ready := make(chan struct{}, 1)
	s, err := New(Config{Engine: eng, Node: 1, Incarnation: 1})
	must(b, err)
	s.Observe(Observers{Replicas: []ReplicaObserver{onReplicaChanged(func(c raftgroup.StateChange) {
		if c.Role == raftgroup.Leader {
			select {
			case ready <- struct{}{}:
			default:
			}
		}
	})}})
	must(b, s.Start(simTransport{}))
	b.Cleanup(s.Stop)
	<-ready
	benchPuts(b, s, 100)
	for deadline := time.Now().Add(10 * time.Second); ; {
		served, err := s.ReadLeased(leftRange, &pb.RangeRequest{Key: []byte("key000001")}, &pb.RangeResponse{}, nil)
		must(b, err)
		if served {
			return s
		}
		if time.Now().After(deadline) {
			b.Fatal("no lease within 10 s")
		}
	}
}

func benchPuts(b *testing.B, s *Store, n int) {
	const window = 256
	slots := make(chan struct{}, window)
	for i := range n {
		slots <- struct{}{}
		s.Enqueue(raftgroup.Proposal{Range: leftRange, Data: encodePut(b, fmt.Appendf(nil, "key%06d", i%1000))},
			base.Never, func(_ proto.Message, err error) {
				if err != nil {
					b.Error(err)
				}
				<-slots
			})
	}
	for range window {
		slots <- struct{}{}
	}
}

// BenchmarkReadLeased measures a get on the leader of a range, with a goroutine per core.
func BenchmarkReadLeased(b *testing.B) {
	s := benchStore(b)
	b.ReportAllocs()
	b.ResetTimer()
	b.RunParallel(func(p *testing.PB) {
		req, resp := &pb.RangeRequest{Key: []byte("key000001")}, &pb.RangeResponse{}
		for p.Next() {
			if served, err := s.ReadLeased(leftRange, req, resp, nil); !served || err != nil {
				b.Fatalf("got served %t, error %v; want true", served, err)
			}
		}
	})
}

// BenchmarkProposed measures a put to a range with one replica, 256 at a time, with and without subscriptions to its
// events.
func BenchmarkProposed(b *testing.B) {
	for _, want := range []struct {
		name string
		watchhub.Subscription
	}{
		{"unwatched", watchhub.Subscription{Range: leftRange}},
		{"watched", watchhub.Subscription{Range: leftRange, Events: true}},
		{"watched-prev", watchhub.Subscription{Range: leftRange, Events: true, Prev: true}},
	} {
		b.Run(want.name, func(b *testing.B) {
			s := benchStore(b)
			s.Subscribe(want.Subscription)
			b.ReportAllocs()
			b.ResetTimer()
			benchPuts(b, s, b.N)
		})
	}
}

// BenchmarkReadLeasedHot is BenchmarkReadLeased for a hot range, in which the keys of some reads are sampled.
func BenchmarkReadLeasedHot(b *testing.B) {
	s := benchStore(b)
	req, resp := &pb.RangeRequest{Key: []byte("key000001")}, &pb.RangeResponse{}
	tick := time.NewTicker(LoadInterval)
	defer tick.Stop()
	for hot := false; !hot; {
		select {
		case <-tick.C:
			s.MeasureLoads(hotAbove(1))
		default:
		}
		_, err := s.ReadLeased(leftRange, req, resp, nil)
		must(b, err)
		t := s.replica(leftRange).load.Load()
		hot = t.nextSample.Load() != noSample
	}
	b.ReportAllocs()
	b.ResetTimer()
	b.RunParallel(func(p *testing.PB) {
		req, resp := &pb.RangeRequest{Key: []byte("key000001")}, &pb.RangeResponse{}
		for p.Next() {
			if served, err := s.ReadLeased(leftRange, req, resp, nil); !served || err != nil {
				b.Fatalf("got served %t, error %v; want true", served, err)
			}
		}
	})
}
