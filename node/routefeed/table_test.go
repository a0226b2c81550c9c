package routefeed

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

// shardOn returns a shard of a partitioned group with one copy, which leads.
func shardOn(id uint32, start, end string, generation uint64) *metapb.RangeDescriptor {
	return &metapb.RangeDescriptor{
		RangeId:     uint64(1000 + id),
		KeyspaceId:  100,
		Start:       []byte(start),
		End:         []byte(end),
		Generation:  generation,
		Replicas:    []*metapb.Replica{{ReplicaId: 1, NodeId: 1, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}},
		Shard:       &metapb.ShardSettings{Id: id, Partition: metapb.ShardPartition_SHARD_PARTITION_KEY},
		ShardLeader: &metapb.ShardLeader{Epoch: generation, ReplicaId: 1, Endpoint: "db1"},
	}
}

// index is the entries of a group, and a table that follows them.
type index struct {
	entries  map[string]*entry
	revision int64
	table    *table
}

func newIndex(shards ...*metapb.RangeDescriptor) *index {
	x := &index{entries: map[string]*entry{}, revision: 1}
	for _, d := range shards {
		x.entries[string(d.End)] = newEntry(d, x.revision)
	}
	x.table = x.loadTable()
	return x
}

func (x *index) snapshot() *snapshot {
	return &snapshot{revisions: []int64{x.revision}, source: 1, entries: maps.Clone(x.entries)}
}

// loadTable returns the table of a node that has just started its feed.
func (x *index) loadTable() *table {
	t := newTable(&clusterpb.RoutedGroup{KeyspaceId: 100})
	t.load(x.snapshot())
	return t
}

// write publishes a descriptor, or deletes the entry at a key if d is nil.
func (x *index) write(key []byte, d *metapb.RangeDescriptor) error {
	x.revision++
	delete(x.entries, string(key))
	if d != nil {
		x.entries[string(key)] = newEntry(d, x.revision)
	}
	return x.table.apply(0, x.revision, map[string]*entry{string(key): x.entries[string(key)]})
}

// follower is a client that obeys routes.proto.
type follower struct {
	routes map[uint32]*clusterpb.ShardRoute
	cursor string
}

// receive applies an update, and returns it as one response.
func (c *follower) receive(t rapid.TB, messages []Message) *clusterpb.WatchRoutesResponse {
	all := &clusterpb.WatchRoutesResponse{}
	for i, m := range messages {
		resp := &clusterpb.WatchRoutesResponse{}
		if err := proto.Unmarshal(m, resp); err != nil || resp.Complete != (i == len(messages)-1) {
			t.Fatalf("response %d of %d: got %v, %v; want only the last one complete", i+1, len(messages), resp, err)
		}
		if resp.Group != nil {
			c.routes = map[uint32]*clusterpb.ShardRoute{}
		}
		for _, id := range resp.Removed {
			delete(c.routes, id)
		}
		for _, r := range resp.Routes {
			c.routes[r.Shard] = r
		}
		c.cursor = resp.Cursor
		proto.Merge(all, resp)
	}
	return all
}

// resume starts a stream on a node.
func (c *follower) resume(t rapid.TB, node *table) *clusterpb.WatchRoutesResponse {
	return c.receive(t, node.update(node.baselineAt(parseCursor(c.cursor))))
}

// checkCoverage fails unless each key has exactly one route.
func (c *follower) checkCoverage(t rapid.TB) {
	byStart := func(a, b *clusterpb.ShardRoute) int { return slices.Compare(a.Start, b.Start) }
	routes, end := slices.SortedFunc(maps.Values(c.routes), byStart), ""
	for i, r := range routes {
		if string(r.Start) != end || (len(r.End) == 0) != (i == len(routes)-1) {
			t.Fatalf("got the routes %v, want no gap and no overlap", routes)
		}
		end = string(r.End)
	}
}

// history changes the shards of a group, and makes the writes to the index that a cluster would make.
type history struct {
	*index
	live    []*metapb.RangeDescriptor // in key order
	lastID  uint32
	pending func() error // the second write of a split or merge
}

func (h *history) step(t *rapid.T) error {
	if second := h.pending; second != nil {
		h.pending = nil
		return second()
	}
	key := rapid.SampledFrom([]string{"", "b", "c", "d", "e", "f"}).Draw(t, "key")
	i := slices.IndexFunc(h.live, func(d *metapb.RangeDescriptor) bool { return desc.EndAfter(d.End, []byte(key)) })
	d, generation := h.live[i], uint64(h.revision+1)
	switch cuts := rapid.Bool().Draw(t, "cuts"); {
	case cuts && key != string(d.Start):
		halves := []*metapb.RangeDescriptor{
			shardOn(h.lastID+1, string(d.Start), key, generation), shardOn(h.lastID+2, key, string(d.End), generation),
		}
		h.lastID += 2
		origin := &metapb.ShardCut{Generation: generation}
		for _, half := range halves {
			part := &metapb.ShardPart{Id: half.Shard.Id, RangeId: half.RangeId, Start: half.Start, End: half.End}
			origin.To, half.Shard.Origin = append(origin.To, part), origin
		}
		h.live = slices.Replace(h.live, i, i+1, halves...)
		order := rapid.Permutation(halves).Draw(t, "order")
		h.pending = func() error { return h.write(order[1].End, order[1]) }
		return h.write(order[0].End, order[0])
	case cuts && i > 0:
		h.lastID++
		left := h.live[i-1]
		merged := shardOn(h.lastID, string(left.Start), string(d.End), generation)
		h.live = slices.Replace(h.live, i-1, i+1, merged)
		h.pending = func() error { return h.write(left.End, nil) }
		return h.write(merged.End, merged)
	}
	h.live[i] = proto.CloneOf(d)
	h.live[i].Generation, h.live[i].ShardLeader.Epoch = generation, generation
	return h.write(d.End, h.live[i])
}

// One client streams at its own pace, and one resumes on a new node each time. Both must have the map that a new client
// gets, and that map must cover each key once, even between the two writes of a split or merge.
func TestAllClientsHaveSameCompleteMap(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		first := shardOn(0, "", "", 1)
		h := &history{index: newIndex(first), live: []*metapb.RangeDescriptor{first}}
		var streaming, resuming follower
		var version uint64
		for range 30 {
			if err := h.step(t); err != nil {
				t.Fatal(err)
			}
			if rapid.Bool().Draw(t, "reloads") {
				h.table.load(h.snapshot())
			}
			if rapid.Bool().Draw(t, "clients lag") {
				continue
			}
			var fresh follower
			fresh.resume(t, h.loadTable())
			fresh.checkCoverage(t)
			streaming.receive(t, h.table.update(h.table.baselineAfter(version)))
			version = h.table.version
			resuming.resume(t, h.loadTable())
			for _, c := range []follower{streaming, resuming} {
				isEqual := func(a, b *clusterpb.ShardRoute) bool { return proto.Equal(a, b) }
				if !maps.EqualFunc(c.routes, fresh.routes, isEqual) || c.cursor != fresh.cursor {
					t.Fatalf("got %v, want %v", c, fresh)
				}
			}
		}
	})
}

// The entries on both sides of a gap can each describe a half that lies in it. Only the later split counts.
func TestEndedHalfOfSplitDoesNotReturn(t *testing.T) {
	split := func(left, right *metapb.RangeDescriptor) {
		origin := &metapb.ShardCut{Generation: left.Generation}
		for _, half := range []*metapb.RangeDescriptor{left, right} {
			part := &metapb.ShardPart{Id: half.Shard.Id, RangeId: half.RangeId, Start: half.Start, End: half.End}
			origin.To = append(origin.To, part)
			half.Shard.Origin = origin
		}
	}
	for _, generations := range [][2]uint64{{4, 8}, {8, 4}} {
		first, last := shardOn(1, "", "b", generations[0]), shardOn(4, "f", "", generations[1])
		if generations[0] < generations[1] {
			split(first, shardOn(2, "b", "e", generations[0]))
			split(shardOn(3, "b", "f", generations[1]), last)
		} else {
			split(first, shardOn(2, "b", "f", generations[0]))
			split(shardOn(3, "c", "f", generations[1]), last)
		}
		var c follower
		c.resume(t, newIndex(first, last).table)
		c.checkCoverage(t)
	}
}

func manyShards(n int) (all []*metapb.RangeDescriptor) {
	for i := range n {
		all = append(all, shardOn(uint32(i), fmt.Sprintf("%06d", i), fmt.Sprintf("%06d", i+1), 1))
	}
	return all
}

func TestUpdatesHaveOnlyChanges(t *testing.T) {
	x := newIndex(manyShards(3000)...)
	messages := x.table.update(baseline{})
	if len(messages) < 2 || slices.ContainsFunc(messages, func(m Message) bool { return len(m) > messageBytes }) {
		t.Errorf("got a map in %d responses, want several of at most %d bytes", len(messages), messageBytes)
	}
	var c follower
	c.receive(t, messages)
	version := x.table.version
	if err := x.write([]byte("000008"), shardOn(7, "000007", "000008", 2)); err != nil {
		t.Fatal(err)
	}
	x.table.load(x.snapshot())
	for name, got := range map[string]*clusterpb.WatchRoutesResponse{
		"resumed":   c.resume(t, x.loadTable()),
		"streaming": c.receive(t, x.table.update(x.table.baselineAfter(version))),
	} {
		if got.Group != nil || len(got.Routes) != 1 || got.Routes[0].Shard != 7 {
			t.Errorf("%s: got %d routes and the group %v, want only shard 7", name, len(got.Routes), got.Group)
		}
	}
}

func TestRecoveryOfIndexSendsWholeMap(t *testing.T) {
	x, c := newIndex(shardOn(0, "", "", 5)), follower{}
	c.resume(t, x.table)
	version := x.table.version
	recovered := newIndex(shardOn(0, "", "", 4)).snapshot()
	recovered.source, recovered.recoveries = 2, 1
	x.table.load(recovered)
	if x.table.baselineAt(parseCursor(c.cursor)) != (baseline{}) || x.table.baselineAfter(version) != (baseline{}) {
		t.Error("got changes, want a whole map")
	}
}

func TestLaggingNodeDoesNotCoverCursor(t *testing.T) {
	x := newIndex(shardOn(0, "", "", 1))
	lagging := x.loadTable()
	if err := x.write(nil, shardOn(0, "", "", 2)); err != nil {
		t.Fatal(err)
	}
	if lagging.position.covers(x.table.position) || !x.table.position.covers(lagging.position) {
		t.Errorf("want %+v to cover %+v, and not the reverse", x.table.position, lagging.position)
	}
}

// Another range of the index may report the result of a merge after this one has reported the deletion.
func TestDeletionLeavesNoGap(t *testing.T) {
	x, c := newIndex(shardOn(1, "", "m", 1), shardOn(2, "m", "", 1)), follower{}
	if err := x.write([]byte("m"), nil); !errors.Is(err, errRouteDeleted) {
		t.Errorf("got %v, want errRouteDeleted", err)
	}
	c.resume(t, x.table)
	c.checkCoverage(t)
}

func TestStalledStreamsRetainBoundedMemory(t *testing.T) {
	large := shardOn(0, "", "", 1)
	large.ShardLeader.Endpoint = strings.Repeat("x", outdatedBytes/4)
	x := newIndex(large)
	f := &feed{pacer: newPacer(1), table: x.table, updates: updates{table: x.table}}
	var stalled []*update
	for i := range 20 {
		x.table.setStale(i%2 == 0)
		stalled = append(stalled, f.updates.acquire(baseline{}))
	}
	if u := f.updates.acquire(baseline{}); u != stalled[len(stalled)-1] {
		t.Error("two streams at the same version do not share their update")
	}
	retained := slices.DeleteFunc(slices.Clone(stalled), func(u *update) bool { return u.messages == nil })
	if len(retained) > 5 {
		t.Errorf("got %d updates in memory, want the present one and four others", len(retained))
	}
	discard := func(Message) error { return nil }
	oldest, newest := f.send(t.Context(), stalled[0], discard), f.send(t.Context(), stalled[18], discard)
	if oldest != errTooSlow || newest != nil {
		t.Errorf("got %v for the oldest stream and %v for a recent one, want errTooSlow and nil", oldest, newest)
	}
}

func TestCopyIsCatchingUpUntilItCounts(t *testing.T) {
	const voter, learner = metapb.ReplicaRole_REPLICA_ROLE_VOTER, metapb.ReplicaRole_REPLICA_ROLE_LEARNER
	const inSync = metapb.ShardAcks_SHARD_ACKS_IN_SYNC
	for _, tc := range []struct {
		acks              metapb.ShardAcks
		replica           *metapb.Replica
		voter, catchingUp bool
	}{
		{0, &metapb.Replica{Role: voter}, true, false},
		{0, &metapb.Replica{Role: learner}, false, true},
		{0, &metapb.Replica{Role: learner, Kind: metapb.ReplicaKind_REPLICA_KIND_OBSERVER}, false, false},
		{inSync, &metapb.Replica{Role: voter}, false, true},
		{inSync, &metapb.Replica{Role: voter, Sync: metapb.SyncState_SYNC_STATE_JOINING}, true, true},
		{inSync, &metapb.Replica{Role: voter, Sync: metapb.SyncState_SYNC_STATE_IN_SYNC}, true, false},
	} {
		got := routedCopy(&metapb.RangeDescriptor{Shard: &metapb.ShardSettings{Acks: tc.acks}}, tc.replica)
		if got.Voter != tc.voter || got.CatchingUp != tc.catchingUp {
			t.Errorf("%v with %v: got %v, want voter %t, catching up %t",
				tc.replica, tc.acks, got, tc.voter, tc.catchingUp)
		}
	}
}

// Whatever a client sends, it gets a valid update.
func FuzzCursor(f *testing.F) {
	node := newIndex(shardOn(0, "", "", 1)).table
	f.Add(node.position.String())
	f.Add(cursor{100, 1, node.position.layout, []int64{-1}}.String())
	f.Add("_w")
	f.Fuzz(func(t *testing.T, text string) {
		parsed := parseCursor(text)
		if again := parseCursor(parsed.String()); again.String() != parsed.String() {
			t.Errorf("got %+v after encoding %+v", again, parsed)
		}
		c := follower{routes: map[uint32]*clusterpb.ShardRoute{}, cursor: text}
		c.resume(t, node)
	})
}
