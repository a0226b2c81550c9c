package shardkv

import (
	"fmt"
	"maps"
	mathrand "math/rand/v2"
	"net"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// solo is a database with the only copies of a partitioned group. The test takes the role of Cairn. Package shardtest
// checks the contract, and these tests check what the database promises beyond it.
type solo struct {
	*testing.T
	db        *DB
	self      shard.Member
	partition shard.Partition
	shards    []shard.Part // in key order
	epoch     shard.Epoch
	lastID    shard.ID
}

func newSolo(t *testing.T, p shard.Partition) *solo {
	s := &solo{T: t, partition: p, shards: []shard.Part{{}}}
	s.open(t.TempDir())
	t.Cleanup(func() { must(s.db.Close()) })
	s.lead()
	return s
}

func value[T any](v T, err error) T {
	must(err)
	return v
}

func (s *solo) open(dir string) {
	db, l := value(Open(dir)), value(net.Listen("tcp", "127.0.0.1:0"))
	go func() { _ = db.Serve(l) }()
	s.db, s.self = db, shard.Member{Replica: s.self.Replica + 1, Endpoint: l.Addr().String(), Voter: true}
}

func (s *solo) copyOf(p shard.Part, leader shard.Member) shard.Copy {
	always := func() bool { return true }
	return shard.Copy{
		ID: p.ID, Keys: shard.Keys{Partition: s.partition, Span: p.Span}, Epoch: s.epoch, Replica: s.self.Replica,
		Leader: leader, Members: []shard.Member{leader}, Leads: always, HasLease: always,
	}
}

func (s *solo) lead() {
	s.epoch++
	for _, p := range s.shards {
		must(s.db.Lead(s.Context(), s.copyOf(p, s.self)))
	}
}

// move copies all shards to a new database.
func (s *solo) move() {
	old, leader := s.db, s.self
	s.open(s.TempDir())
	for _, p := range s.shards {
		must(s.db.Follow(s.Context(), s.copyOf(p, leader)))
		value(old.Yield(s.Context(), p.ID, s.epoch, s.self))
	}
	must(old.Close())
	s.lead()
}

// cut replaces the shards [i, j) by shards with the given spans.
func (s *solo) cut(i, j int, spans ...shard.Span) {
	c, start := shard.Cut{}, shard.Position{Epoch: s.epoch}
	for _, p := range s.shards[i:j] {
		p.Position = value(s.db.Yield(s.Context(), p.ID, s.epoch, s.self))
		c.From, start.Offset = append(c.From, p), max(start.Offset, p.Position.Offset)
	}
	for _, span := range spans {
		s.lastID++
		c.To = append(c.To, shard.Part{ID: s.lastID, Span: span, Position: start})
	}
	s.shards = slices.Replace(s.shards, i, j, c.To...)
	must(s.db.Cut(s.Context(), c))
	s.lead()
}

func (s *solo) find(k string) int {
	return slices.IndexFunc(s.shards, func(p shard.Part) bool { return p.Span.Contains([]byte(k)) })
}

func (s *solo) split(k string) {
	i := s.find(k)
	span := s.shards[i].Span
	s.cut(i, i+1, shard.Span{Start: span.Start, End: k}, shard.Span{Start: k, End: span.End})
}

func (s *solo) merge(i int) {
	s.cut(i, i+2, shard.Span{Start: s.shards[i].Span.Start, End: s.shards[i+1].Span.End})
}

func (s *solo) do(k string, txn *kvpb.Txn) {
	if resp := value(s.db.Do(s.Context(), &kvpb.DoRequest{RoutingKey: []byte(k), Txn: txn})); resp.Result == nil {
		s.Fatalf("key %q: got %v, want a result", k, resp)
	}
}

func (s *solo) put(k string, size int) {
	s.do(k, &kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte(k), Value: make([]byte, size)}}})
}

func (s *solo) splitKey(i int, byLoad bool) string {
	return string(value(s.db.SplitKey(s.Context(), s.shards[i].ID, byLoad)))
}

// sizes returns the size of each item. It checks the sizes of all chunks and shards against them.
func (s *solo) sizes() map[string]int64 {
	sizes := map[string]int64{}
	for _, p := range s.shards {
		r := s.db.lockCopy(p.ID, false /* create */)
		counts, total := make([]int64, len(r.chunks)), int64(0)
		for item := range r.items(s.db.pebble, shard.Span{}) {
			sizes[string(item.Key)] += itemSize(item)
			counts[r.chunkAt(string(item.Key))] += itemSize(item)
			total += itemSize(item)
		}
		if total != r.meta.Bytes || !slices.EqualFunc(r.chunks, counts, func(c chunk, n int64) bool {
			return c.bytes == n && n <= chunkBytes
		}) {
			s.Errorf("shard %v: got %d bytes in the chunks %v, want %d in %v", p, r.meta.Bytes, r.chunks, total, counts)
		}
		r.mu.Unlock()
	}
	return sizes
}

func TestItemsAndSizesStayExact(t *testing.T) {
	s, want, random := newSolo(t, shard.ByKey), map[string]int64{}, mathrand.New(mathrand.NewPCG(1, 2))
	for step := range 1000 {
		k := fmt.Sprint(random.IntN(60))
		switch n := random.IntN(100); {
		case n < 1:
			s.move()
		case n < 3:
			must(s.db.Close())
			s.open(s.db.dir)
			s.lead()
		case n < 8 && s.shards[s.find(k)].Span.Start != k:
			s.split(k)
		case n < 14 && len(s.shards) > 1:
			s.merge(random.IntN(len(s.shards) - 1))
		case n < 45:
			s.do(k, &kvpb.Txn{Deletes: [][]byte{[]byte(k)}})
			delete(want, k)
		default:
			size := random.IntN(chunkBytes / 3)
			s.put(k, size)
			want[k] = int64(len(k) + size)
		}
		if step%5 != 0 {
			continue
		}
		if got := s.sizes(); !maps.Equal(got, want) || t.Failed() {
			t.Fatalf("step %d: got the items %v, want %v", step, got, want)
		}
	}
	for _, p := range s.shards {
		must(s.db.Drop(t.Context(), p.ID))
	}
	for k := range s.db.scan(s.db.pebble, nil, nil) {
		t.Errorf("the key %q remains after all shards were dropped", k)
	}
}

func TestSplitKeyByBytes(t *testing.T) {
	for want, sizes := range map[string][]int{
		"":  {1000},
		"1": {1000, 1, 1},
		"2": {1, 1, 1000},
		"5": slices.Repeat([]int{chunkBytes / 3}, 10),
	} {
		s := newSolo(t, shard.ByKey)
		for i, size := range sizes {
			s.put(fmt.Sprint(i), size)
		}
		if got := s.splitKey(0, false /* byLoad */); got != want {
			t.Errorf("sizes %v: got %q, want %q", sizes, got, want)
		}
	}
}

func TestHotKeyIsIsolated(t *testing.T) {
	const hot = "hot-key\xff"
	for partition, end := range map[shard.Partition]string{shard.ByKey: hot + "\x00", shard.ByHash: "hot-kez\x00"} {
		s := newSolo(t, partition)
		s.put("a-neighbour", 1)
		s.put("z-neighbour", 1)
		for _, want := range []string{hot, end, ""} {
			for range minLoadSamples {
				s.put(hot, 1)
			}
			if got := s.splitKey(s.find(hot), true /* byLoad */); got != want {
				t.Fatalf("partition %v: got %q, want %q", partition, got, want)
			} else if got != "" {
				s.split(got)
			}
		}
	}
}

func TestAscendingKeysAreNotSplitByLoad(t *testing.T) {
	s := newSolo(t, shard.ByKey)
	for i := range 2 * minLoadSamples {
		s.put(fmt.Sprint(100+i), 1)
	}
	if got := s.splitKey(0, true /* byLoad */); got != "" {
		t.Errorf("got %q, want no key", got)
	}
}

// A request that has waited for a cut must not sleep for long if the lease starts a moment after Lead.
func TestWaitingRequestNoticesLeaseSoon(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, ledAt := new(DB).newReplica(0), time.Now()
		r.meta.Epoch, r.leader = 1, &leader{serving: true}
		r.assignment.Leads = func() bool { return time.Since(ledAt) >= time.Millisecond }
		r.mu.Lock()
		serves := r.awaitServing(t.Context(), 1, ledAt.Add(-maxLeaderWait/2))
		if took := time.Since(ledAt); !serves || took > 2*time.Millisecond {
			t.Errorf("got %t after %s, want true within 2ms", serves, took)
		}
	})
}

// A refusal would send the client to the other copies, of which one may hang.
func TestPausedLeaderHoldsRequests(t *testing.T) {
	yield := func(s *solo) { s.shards[0].Position = value(s.db.Yield(s.Context(), 0, s.epoch, s.self)) }
	fence := func(s *solo) { value(s.db.Fence(s.Context(), 0, s.epoch+1)) }
	follow := func(s *solo) {
		s.epoch++
		must(s.db.Follow(s.Context(), s.copyOf(s.shards[0], shard.Member{Replica: 2, Endpoint: "unix:/missing"})))
	}
	leadWithoutQuorum := func(s *solo) {
		s.epoch++
		c := s.copyOf(s.shards[0], s.self)
		c.Members = append(c.Members, shard.Member{Replica: 2, Voter: true})
		go func() { _ = s.db.Lead(s.Context(), c) }()
	}
	cut := func(s *solo) {
		from, end := s.shards, s.shards[0].Position
		s.shards = []shard.Part{
			{ID: 1, Span: shard.Span{End: "m"}, Position: end},
			{ID: 2, Span: shard.Span{Start: "m"}, Position: end},
		}
		must(s.db.Cut(s.Context(), shard.Cut{From: from, To: s.shards}))
	}
	const interval = maxStepWait * 3 / 4
	type steps []func(*solo)
	for name, tc := range map[string]struct {
		steps  steps // the request arrives after the first step
		served bool
		took   time.Duration
	}{
		"cut":          {steps{yield, cut, (*solo).lead}, true, 2 * interval},
		"hand-over":    {steps{yield, fence, follow}, false, 2 * interval},
		"new leader":   {steps{leadWithoutQuorum, (*solo).lead}, true, interval},
		"no quorum":    {steps{leadWithoutQuorum}, false, maxPause},
		"lost contact": {steps{yield}, false, maxStepWait},
		"no successor": {steps{yield, fence}, false, interval + maxStepWait},
		"deposed":      {steps{fence}, false, maxLeaderWait},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := &solo{T: t, db: value(Open(t.TempDir())), partition: shard.ByKey, shards: []shard.Part{{}}}
			t.Cleanup(func() { must(s.db.Close()) })
			s.self = shard.Member{Replica: 1, Endpoint: "self", Voter: true}
			s.lead()
			time.Sleep(maxPause)
			tc.steps[0](s)
			synctest.Wait()
			var cairn sync.WaitGroup
			defer cairn.Wait()
			cairn.Go(func() {
				for _, step := range tc.steps[1:] {
					time.Sleep(interval)
					step(s)
				}
			})
			start := time.Now()
			resp := value(s.db.Do(t.Context(), &kvpb.DoRequest{Epoch: 1, RoutingKey: []byte("k"), Txn: &kvpb.Txn{}}))
			if served, took := resp.Result != nil, time.Since(start); served != tc.served || took != tc.took {
				t.Errorf("%s: got served=%t after %s, want %t after %s", name, served, took, tc.served, tc.took)
			}
		})
	}
}

// These keys are the stored form of a shard 0 whose items came from a snapshot.
func TestLayoutOfModuloShardIsUnchanged(t *testing.T) {
	s := newSolo(t, shard.Modulo)
	for k, v := range map[string]string{
		"\x01\x00\x00\x00\x00k": "\x0a\x01k\x12\x01v",
		"\x03\x00\x00\x00\x00":  "\x10\x01\x1a\x02\x10\x07\x22\x02\x10\x07\x28\x07\x30\x07\x38\x02\x40\x01",
	} {
		must(s.db.pebble.Set([]byte(k), []byte(v), nil))
	}
	must(s.db.Close())
	s.open(s.db.dir)
	s.lead()
	resp := value(s.db.Do(t.Context(), &kvpb.DoRequest{Txn: &kvpb.Txn{ReadTo: []byte("z")}}))
	if items := resp.Result.GetItems(); len(items) != 1 || string(items[0].Value) != "v" {
		t.Errorf("got %v, want the stored item", resp)
	}
}
