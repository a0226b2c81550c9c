package maintenance

import (
	"errors"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
)

func TestCheckHealthyCluster(t *testing.T) {
	w := newCheckWorld(t)
	sum := w.expectCheck("all keyspaces", &clusterpb.CheckRequest{})
	if sum.Keyspaces != 5 || sum.IndexEntries != 6 || sum.Ranges != 7 ||
		sum.Replicas != 21 || sum.Versions != 42 || sum.Settled != 0 {
		t.Errorf(
			"summary of all keyspaces: got %v, want 5 keyspaces, 6 index entries, 7 ranges, 21 replicas and 42 versions",
			sum)
	}
	sum = w.expectCheck("one keyspace", &clusterpb.CheckRequest{Keyspace: "shards", NoChecksums: true})
	if sum.Keyspaces != 1 || sum.IndexEntries != 3 || sum.Ranges != 3 || sum.Replicas != 0 {
		t.Errorf(
			"summary of one keyspace without checksums: got %v, want 1 keyspace, 3 index entries, 3 ranges and no replicas",
			sum)
	}
	w.records = nil
	err := Check(t.Context(), w.config(), &clusterpb.CheckRequest{Keyspace: "nope"},
		func(*clusterpb.CheckResponse) error { return nil })
	if status.Code(err) != codes.NotFound {
		t.Errorf("unknown keyspace: got error %v, want %s", err, codes.NotFound)
	}
}

// Each kind of damage is found, and causes no other findings.
func TestCheckFindsDamage(t *testing.T) {
	endAt := func(end string) func(*metapb.RangeDescriptor) {
		return func(d *metapb.RangeDescriptor) { d.End = []byte(end); d.Generation++ }
	}
	for name, c := range map[string]struct {
		damage   func(*checkWorld)
		findings []string // prefixes of the expected findings, in order
	}{
		"missing index entry": {func(w *checkWorld) { w.unlist(101) }, []string{
			"INDEX shards r101 n0: the index does not list this range",
			`TILING shards r102 n0: in the index, no range contains the keys from "g" to "p"`,
		}},
		"missing index entry of the first range": {func(w *checkWorld) { w.unlist(100) }, []string{
			"INDEX shards r100 n0: the index does not list",
			`TILING shards r101 n0: in the index, no range contains the keys before "g"`,
		}},
		"missing index entry of the last range": {func(w *checkWorld) { w.unlist(102) }, []string{
			"INDEX shards r102 n0: the index does not list",
			`TILING shards r101 n0: in the index, no range contains the keys from "p" to the end`,
		}},
		"index entry of an unknown range": {func(w *checkWorld) {
			d := desc.Clone(w.descriptorOf(101))
			d.RangeId, d.Start, d.End = 77, []byte("h"), []byte("k")
			w.list(d)
		}, []string{
			"INDEX shards r77 n0: the index lists a range that no longer exists: r101 contains its keys",
			`TILING shards r77 n0: in the index, two ranges contain the keys from "h"`,
		}},
		"outdated index entry": {func(w *checkWorld) {
			w.setDescriptor(101, func(d *metapb.RangeDescriptor) { d.Generation++ })
		},
			[]string{"INDEX shards r101 n0: the index is behind the range"}},
		"index entry ahead of its range": {func(w *checkWorld) {
			w.setDescriptor(4, func(d *metapb.RangeDescriptor) { d.Generation-- })
		},
			[]string{"INDEX default r4 n0: the index is ahead of the range"}},
		"outdated index entry of meta": {func(w *checkWorld) {
			w.setDescriptor(2, func(d *metapb.RangeDescriptor) { d.Generation++ })
		},
			[]string{"INDEX meta r2 n0: the index is behind the range"}},
		"different descriptors at one generation": {func(w *checkWorld) {
			w.setDescriptor(101, func(d *metapb.RangeDescriptor) { d.NextReplicaId++ })
		},
			[]string{
				"INDEX shards r101 n0: the index and the range have different descriptors with the same generation",
			}},
		"index entry of an unknown keyspace": {func(w *checkWorld) {
			d := desc.Clone(w.descriptorOf(101))
			d.RangeId, d.KeyspaceId = 77, 150
			w.list(d)
		}, []string{"INDEX ks150 r0 n0: the index lists 1 ranges of an unknown keyspace"}},
		"invalid index entry": {func(w *checkWorld) {
			w.index[base.KeyspaceMeta][string(route.IndexKey(shards, []byte("c")))] = []byte{0xff}
		}, []string{`INDEX meta r0 n0: cannot decode the index entry `}},
		"index entry under another key": {func(w *checkWorld) {
			k := string(route.DescriptorKey(w.descriptorOf(101)))
			w.index[base.KeyspaceMeta][string(route.IndexKey(shards, []byte("o")))] = w.index[base.KeyspaceMeta][k]
			delete(w.index[base.KeyspaceMeta], k)
		}, []string{`INDEX shards r101 n0: the index lists a range under the end key "o"`}},
		"gap between ranges": {func(w *checkWorld) { w.list(w.setDescriptor(101, endAt("o"))); w.unlistEnd("p") },
			[]string{
				`TILING shards r102 n0: according to the ranges, no range contains the keys from "o" to "p"`,
				`TILING shards r102 n0: in the index, no range contains the keys from "o" to "p"`,
			}},
		"overlapping ranges": {func(w *checkWorld) { w.list(w.setDescriptor(101, endAt("q"))); w.unlistEnd("p") },
			[]string{
				`TILING shards r102 n0: according to the ranges, two ranges contain the keys from "p"`,
				`TILING shards r102 n0: in the index, two ranges contain the keys from "p"`,
			}},
		"unlisted range that overlaps another": {func(w *checkWorld) { w.add(99, shards, "h", "k"); w.unlist(99) },
			[]string{
				"INDEX shards r99 n0: the index does not list this range",
				`TILING shards r99 n0: according to the ranges, two ranges contain the keys from "h"`,
			}},
		"root ends too early": {func(w *checkWorld) { w.setDescriptor(1, endAt("x")) },
			[]string{`TILING root r1 n0: according to the ranges, no range contains the keys from "x" to the end`}},
		"changed byte": {func(w *checkWorld) { w.write(101, 2, "gb", 7, "new valuf of b") },
			[]string{
				`REPLICAS shards r101 n2: the replica on n2 differs from the others (compared at revision 10); ` +
					`the first difference is at key "gb", revision 7`,
			}},
		"changed byte on the first replica": {func(w *checkWorld) { w.write(101, 1, "gb", 3, "valuf of b") },
			[]string{
				`REPLICAS shards r101 n1: the replica on n1 differs from the others (compared at revision 10); ` +
					`the first difference is at key "gb", revision 3`,
			}},
		"missing version": {func(w *checkWorld) { w.write(4, 3, "a", 2, "") },
			[]string{
				`REPLICAS default r4 n3: the replica on n3 differs from the others (compared at revision 10); ` +
					`the first difference is at key "a", revision 2`,
			}},
		"additional version at the end": {func(w *checkWorld) { w.write(102, 3, "pz", 4, "extra") },
			[]string{
				`REPLICAS shards r102 n3: the replica on n3 differs from the others (compared at revision 10); ` +
					`the first difference is after `,
			}},
		"three different replicas": {func(w *checkWorld) { w.write(4, 1, "a", 2, "x"); w.write(4, 2, "a", 2, "y") },
			[]string{
				"REPLICAS default r4 n1: ", "REPLICAS default r4 n2: ", "REPLICAS default r4 n3: "}},
		"replica with an older generation": {func(w *checkWorld) {
			old := desc.Clone(w.descriptorOf(101))
			old.Generation--
			w.ranges[101][3].desc = old
		}, []string{"REPLICAS shards r101 n3: an up-to-date replica has an older generation"}},
		"replica with another descriptor": {func(w *checkWorld) {
			other := desc.Clone(w.descriptorOf(101))
			other.NextReplicaId++
			w.ranges[101][3].desc = other
		}, []string{"REPLICAS shards r101 n3: replicas have different descriptors"}},
		"corrupt data": {func(w *checkWorld) {
			w.onChecksum = func(n base.NodeID, id base.RangeID, req *kvpb.ChecksumRequest) error {
				if n == 1 && id == 101 && req.Revision > 0 {
					return &base.Corruption{Where: "a block", Cause: errors.New("checksum")}
				}
				return nil
			}
		}, []string{"REPLICAS shards r101 n1: the replica on n1 has corrupt data"}},
	} {
		t.Run(name, func(t *testing.T) {
			w := newCheckWorld(t)
			c.damage(w)
			if sum := w.expectCheck(name, &clusterpb.CheckRequest{},
				c.findings...); sum.Findings != uint64(len(c.findings)) {
				t.Errorf("summary: got %d findings, want %d", sum.Findings, len(c.findings))
			}
		})
	}
}

// unlistEnd deletes the index entry at an end key.
func (w *checkWorld) unlistEnd(end string) {
	delete(w.index[base.KeyspaceMeta], string(route.IndexKey(shards, []byte(end))))
}

// A split appears in the index a little later. The check reads the index again before it reports a difference.
func TestCheckWaitsForIndex(t *testing.T) {
	w := newCheckWorld(t)
	left := w.setDescriptor(101, func(d *metapb.RangeDescriptor) { d.End = []byte("k"); d.Generation++ })
	w.add(103, shards, "k", "p")
	right := w.descriptorOf(103)
	old := desc.Clone(left)
	old.End, old.Generation = []byte("p"), 3
	w.list(old)
	w.onIndexRead = func(n int) {
		if n == checkSnapshots-1 {
			w.list(left)
			w.list(right)
		}
	}
	sum := w.expectCheck("after a split", &clusterpb.CheckRequest{})
	if sum.Settled != 2 || sum.Ranges != 8 { // r101 was outdated, and r103 was missing
		t.Errorf("summary: got %v, want 2 settled differences and 8 ranges", sum)
	}
}

func TestCheckFindsDecreasingGeneration(t *testing.T) {
	w := newCheckWorld(t)
	w.onIndexRead = func(n int) {
		if n == 2 {
			d := desc.Clone(w.descriptorOf(102))
			d.Generation--
			w.list(d)
		}
	}
	w.expectCheck("the index has an older entry than before", &clusterpb.CheckRequest{},
		"INDEX shards r102 n0: the generation in the index has decreased")
}

// If a range is compacted or changes while its replicas are compared, they are compared again.
func TestCheckComparesChangedRangeAgain(t *testing.T) {
	for name, change := range map[string]func(w *checkWorld){
		"compacted": func(w *checkWorld) {
			for _, c := range w.ranges[101] {
				c.compacted = 2
			}
		},
		"new descriptor": func(w *checkWorld) {
			w.list(w.setDescriptor(101, func(d *metapb.RangeDescriptor) { d.NextReplicaId++; d.Generation++ }))
		},
	} {
		w := newCheckWorld(t)
		hashed := 0
		w.onChecksum = func(n base.NodeID, id base.RangeID, req *kvpb.ChecksumRequest) error {
			if id == 101 && req.Revision > 0 {
				hashed++
				if hashed == 5 { // after the first page
					change(w)
				}
			}
			return nil
		}
		// Versions up to the compaction mark are decoded, to recognize tombstones. This one is the oldest of its key,
		// so it stays visible.
		for n := range w.ranges[101] {
			w.write(101, n, "ga", 2, "\x02x")
		}
		if sum := w.expectCheck(name, &clusterpb.CheckRequest{}); sum.Redone < 1 || sum.Replicas != 21 {
			t.Errorf("%s: summary: got %v, want 21 replicas and at least one comparison that was repeated", name, sum)
		}
	}
	w := newCheckWorld(t)
	w.onChecksum = func(n base.NodeID, id base.RangeID, req *kvpb.ChecksumRequest) error {
		if id == 101 && req.Revision > 0 {
			w.list(w.setDescriptor(101, func(d *metapb.RangeDescriptor) { d.Generation++ }))
		}
		return nil
	}
	sum := w.expectCheck("changes all the time", &clusterpb.CheckRequest{},
		"UNSEEN shards r101 n0, 0 replicas: "+errChanged.Error())
	if sum.Redone != checkTries {
		t.Errorf("changes all the time: got %d repeated comparisons, want %d", sum.Redone, checkTries)
	}
}

// The check names what it cannot reach, and checks the rest.
func TestCheckReportsUnreachableReplicas(t *testing.T) {
	w := newCheckWorld(t)
	w.down[3] = "connection refused"
	w.write(101, 2, "gb", 7, "another")
	sum := w.expectCheck("n3 is down, and the other two replicas differ", &clusterpb.CheckRequest{},
		"REPLICAS shards r101 n1: ", "REPLICAS shards r101 n2: ", "UNSEEN  r0 n3, 7 replicas: connection refused")
	if sum.Replicas != 14 || sum.Unseen != 1 {
		t.Errorf("n3 is down: summary: got %v, want 14 replicas and 1 unseen node", sum)
	}

	w = newCheckWorld(t)
	delete(w.ranges, 101)
	w.expectCheck("a range without replicas", &clusterpb.CheckRequest{}, "UNSEEN shards r101 n0, 0 replicas: ")

	w = newCheckWorld(t)
	delete(w.ranges[101], 3)
	w.expectCheck("a voter without a replica", &clusterpb.CheckRequest{},
		"UNSEEN  r0 n3, 1 replicas: "+errNoReplica.Error())
	w.list(w.setDescriptor(101, func(d *metapb.RangeDescriptor) {
		d.Replicas[2].Role = metapb.ReplicaRole_REPLICA_ROLE_LEARNER
		d.Generation++
	}))
	w.expectCheck("a learner without a replica", &clusterpb.CheckRequest{})

	w = newCheckWorld(t)
	w.onChecksum = func(n base.NodeID, id base.RangeID, req *kvpb.ChecksumRequest) error {
		if n == 1 && req.Revision > 0 {
			return status.Error(codes.Unimplemented, "an older version")
		}
		return nil
	}
	sum = w.expectCheck("n1 cannot hash", &clusterpb.CheckRequest{},
		"UNSEEN  r0 n1, 7 replicas: ")
	if sum.Replicas != 14 {
		t.Errorf("n1 cannot hash: summary: got %d replicas, want 14", sum.Replicas)
	}
}
