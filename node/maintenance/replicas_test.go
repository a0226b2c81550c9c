package maintenance

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/router/routertest"
)

// cluster is a few nodes that read each other's replicas.
type cluster struct {
	*routertest.Cluster
	t        *testing.T
	replicas map[base.NodeID]*Replicas
}

func newCluster(t *testing.T, nodes int) *cluster {
	t.Helper()
	c := &cluster{t: t, replicas: make(map[base.NodeID]*Replicas)}
	c.Cluster = routertest.New(t, nodes, func(n *routertest.Node) {
		c.replicas[n.ID] = NewReplicas(n.ID, n.Store, n.Router)
		nodepb.RegisterReplicasServer(&n.Services, c.replicas[n.ID])
	})
	return c
}

func (c *cluster) put(ks base.KeyspaceID, key, value string) int64 {
	c.t.Helper()
	revision, err := c.Nodes[1].Put(c.Context(), ks, key, value)
	must(c.t, err)
	return revision
}

// fill writes 40 versions of seven keys of the default keyspace, with the revisions from 2 to 41.
func (c *cluster) fill() {
	c.t.Helper()
	for i := range 40 {
		c.put(base.KeyspaceDefault, fmt.Sprint("k", i%7), fmt.Sprint("value ", i))
	}
}

func (c *cluster) compact(ks base.KeyspaceID, revision int64) {
	c.t.Helper()
	_, err := c.Nodes[1].Compact(c.Context(), ks, &pb.CompactionRequest{Revision: revision})
	must(c.t, err)
}

// A replica has one checksum at a revision, whichever node asks for it, and in however many pages. Later writes do not
// change it.
func TestChecksumAtRevision(t *testing.T) {
	c := newCluster(t, 2)
	c.fill()
	checksum := func(from base.NodeID, req *kvpb.ChecksumRequest) *kvpb.ChecksumResponse {
		t.Helper()
		resp, err := c.replicas[from].ChecksumAt(c.Context(), 1, base.RangeDefault, req)
		must(t, err)
		return resp
	}
	state := checksum(2, &kvpb.ChecksumRequest{})
	if state.Hashed || state.Revision != 41 || base.RangeID(state.Descriptor_.GetRangeId()) != base.RangeDefault {
		t.Fatalf("state of the range = %v, want revision 41 and no checksum", state)
	}
	req := &kvpb.ChecksumRequest{
		Revision:   state.Revision,
		Compacted:  state.Compacted,
		Generation: state.Descriptor_.Generation,
	}
	whole := checksum(1, req)
	if !whole.Hashed || !whole.End || whole.Versions != 40 {
		t.Fatalf("checksum = %v, want one of 40 versions", whole)
	}
	c.put(base.KeyspaceDefault, "k3", "later")
	if got := checksum(2, req); got.Sum != whole.Sum {
		t.Errorf("checksum after a later write = %x, want %x", got.Sum, whole.Sum)
	}
	paged, pages := &kvpb.ChecksumResponse{}, 0
	for ; !paged.End; pages++ {
		paged = checksum(2, &kvpb.ChecksumRequest{
			Revision:   req.Revision,
			Compacted:  req.Compacted,
			Generation: req.Generation,
			Limit:      100,
			After:      paged.Reached,
			State:      paged.State,
		})
	}
	if paged.Sum != whole.Sum || pages < 10 {
		t.Errorf("checksum in %d pages = %x, want %x in at least 10", pages, paged.Sum, whole.Sum)
	}
	if got := checksum(2, &kvpb.ChecksumRequest{
		Revision:   41,
		Compacted:  state.Compacted,
		Generation: 99,
	}); got.Hashed {
		t.Error("got a checksum for a generation that the range does not have")
	}
	c.compact(base.KeyspaceDefault, 20)
	if got := checksum(2, req); got.Hashed || got.Compacted != 20 {
		t.Errorf("after a compaction above the request's = %v, want no checksum, and compaction 20", got)
	}
	req.Compacted = 20
	if got := checksum(2, req); !got.Hashed || got.Sum == whole.Sum {
		t.Errorf("checksum above the compaction = %v, want another one than %x", got, whole.Sum)
	}
}

func TestChecksumErrors(t *testing.T) {
	c := newCluster(t, 2)
	state, err := c.replicas[1].ChecksumAt(c.Context(), 1, base.RangeDefault, &kvpb.ChecksumRequest{})
	must(t, err)
	for name, test := range map[string]struct {
		req  *kvpb.ChecksumRequest
		want codes.Code
	}{
		"future revision": {&kvpb.ChecksumRequest{Revision: math.MaxInt64, Compacted: state.Compacted},
			codes.OutOfRange},
		"compaction above revision": {&kvpb.ChecksumRequest{Revision: 1, Compacted: 2}, codes.InvalidArgument},
		"state that is no hash": {&kvpb.ChecksumRequest{
			Revision:  state.Revision,
			Compacted: state.Compacted,
			State:     []byte("x"),
		}, codes.InvalidArgument},
	} {
		test.req.Generation = state.Descriptor_.Generation
		if _, err := c.replicas[2].ChecksumAt(c.Context(), 1, base.RangeDefault,
			test.req); status.Code(err) != test.want {
			t.Errorf("%s: %v, want %s", name, err, test.want)
		}
	}
	var moved *base.RangeMoved
	for from, r := range c.replicas {
		if _, err := r.ChecksumAt(c.Context(), 2, base.RangeDefault,
			&kvpb.ChecksumRequest{}); !errors.As(err, &moved) {
			t.Errorf("%s asks a node without a replica: %v, want a RangeMoved", from, err)
		}
	}
	c.Disconnect(1)
	var notLeader *base.NotLeader
	if _, err := c.replicas[2].ChecksumAt(c.Context(), 1, base.RangeDefault,
		&kvpb.ChecksumRequest{}); !errors.As(err, &notLeader) {
		t.Errorf("checksum of an unreachable node = %v, want a NotLeader", err)
	}
}

func (c *cluster) hash(from base.NodeID, ks base.KeyspaceID, revision int64) *pb.HashKVResponse {
	c.t.Helper()
	h, err := c.replicas[from].HashKV(c.Context(), ks, revision)
	must(c.t, err)
	return h
}

// A keyspace has one hash at a revision, through a node with a replica or without. Later writes and compactions up to
// the revision do not change it.
func TestHashKV(t *testing.T) {
	c := newCluster(t, 2)
	c.fill()
	newest := c.hash(1, base.KeyspaceDefault, 0)
	if newest.HashRevision != 41 || newest.Header.Revision != 41 || newest.CompactRevision != 0 || newest.Hash == 0 {
		t.Errorf("newest hash = %v, want one at revision 41", newest)
	}
	if got := c.hash(2, base.KeyspaceDefault, 0); got.Hash != newest.Hash {
		t.Errorf("hash through a node without a replica = %v, want %v", got, newest)
	}
	if got := c.hash(1, base.KeyspaceDefault, 40); got.Hash == newest.Hash ||
		got.HashRevision != 40 || got.Header.Revision != 41 {
		t.Errorf("hash at revision 40 = %v, want another one than %v", got, newest)
	}
	c.put(base.KeyspaceDefault, "k5", "later")
	if got := c.hash(2, base.KeyspaceDefault, 41); got.Hash != newest.Hash || got.Header.Revision != 42 {
		t.Errorf("hash at revision 41 after a later write = %v, want %v", got, newest)
	}
	if got := c.hash(1, base.KeyspaceDefault, 0); got.Hash == newest.Hash || got.HashRevision != 42 {
		t.Errorf("newest hash after a later write = %v, want another one than %v", got, newest)
	}
	if _, err := c.replicas[2].HashKV(c.Context(), base.KeyspaceDefault,
		43); !errors.Is(err, rpctypes.ErrGRPCFutureRev) {
		t.Errorf("hash at a future revision = %v, want %v", err, rpctypes.ErrGRPCFutureRev)
	}
	before := c.hash(1, base.KeyspaceDefault, 20)
	c.compact(base.KeyspaceDefault, 20)
	if _, err := c.replicas[2].HashKV(c.Context(), base.KeyspaceDefault,
		19); !errors.Is(err, rpctypes.ErrGRPCCompacted) {
		t.Errorf("hash at a compacted revision = %v, want %v", err, rpctypes.ErrGRPCCompacted)
	}
	for from := range c.replicas {
		if got := c.hash(from, base.KeyspaceDefault, 20); got.CompactRevision != 20 || got.Hash != before.Hash {
			t.Errorf("%s: hash at the compaction = %v, want %v", from, got, before)
		}
	}
	if got := c.hash(1, base.KeyspaceDefault, 41); got.Hash != newest.Hash {
		t.Errorf("hash above the compaction = %v, want %v", got, newest)
	}
}

// The hash of a keyspace does not depend on the bounds of its ranges, and is taken at one revision in all of them.
func TestHashKVOfSeveralRanges(t *testing.T) {
	c := newCluster(t, 3)
	c.Shard(4)
	var last int64
	for i := range 30 {
		last = c.put(routertest.Sharded, fmt.Sprintf("%d/%d", i%4, i), fmt.Sprint("value ", i))
	}
	newest := c.hash(1, routertest.Sharded, 0)
	if newest.HashRevision < last {
		t.Errorf("newest hash = %v, want one at revision %d or later", newest, last)
	}
	for from := range c.replicas {
		if got := c.hash(from, routertest.Sharded, newest.HashRevision); got.Hash != newest.Hash {
			t.Errorf("%s: %v, want %v", from, got, newest)
		}
	}
	c.Split(routertest.Sharded, "0/8", 500)
	for from := range c.replicas {
		if got := c.hash(from, routertest.Sharded, newest.HashRevision); got.Hash != newest.Hash {
			t.Errorf("%s after a split: %v, want %v", from, got, newest)
		}
	}
	c.compact(routertest.Sharded, newest.HashRevision)
	if got := c.hash(2, routertest.Sharded, newest.HashRevision); got.CompactRevision != newest.HashRevision ||
		got.Hash != newest.Hash {
		t.Errorf("hash at the compaction = %v, want %v", got, newest)
	}
	if _, err := c.replicas[3].HashKV(c.Context(), routertest.Sharded,
		newest.HashRevision-1); !errors.Is(err, rpctypes.ErrGRPCCompacted) {
		t.Errorf("hash at a compacted revision = %v, want %v", err, rpctypes.ErrGRPCCompacted)
	}
	if _, err := c.replicas[3].HashKV(c.Context(), routertest.Sharded, 1<<62); status.Code(err) != codes.OutOfRange {
		t.Errorf("hash at a future revision = %v, want OutOfRange", err)
	}
}

// A hash continues after a split, and after a compaction up to its revision. It restarts after a compaction above.
func TestHashKVRestartsOnlyAfterCompaction(t *testing.T) {
	c := newCluster(t, 1)
	h := &keyspaceHash{replicas: c.replicas[1], keyspace: base.KeyspaceDefault}
	take := func(resp *kvpb.ChecksumResponse) {
		t.Helper()
		resp.Descriptor_ = routertest.FirstRange(base.RangeDefault)
		must(t, h.onResponse(resp))
	}
	take(&kvpb.ChecksumResponse{Revision: 9})
	take(&kvpb.ChecksumResponse{
		Revision: 10,
		Hashed:   true,
		State:    []byte("s"),
		Sum:      5,
		Reached:  &kvpb.VersionPosition{Key: []byte("k"), Revision: 3},
	})
	if h.revision != 9 || string(h.after.GetKey()) != "k" {
		t.Fatalf("after a page: %+v, want revision 9 and key k", h)
	}
	take(&kvpb.ChecksumResponse{Revision: 10, Compacted: 8})
	if h.sum != 5 || string(h.after.GetKey()) != "k" {
		t.Errorf("after a change of the generation: %+v, want it to continue after key k", h)
	}
	take(&kvpb.ChecksumResponse{Revision: 11, Compacted: 10})
	if h.after != nil || h.state != nil || h.compacted != 10 || h.revision != 11 {
		t.Errorf("after a compaction above the revision: %+v, want a restart at revision 11", h)
	}
	h.requested, h.revision = 8, 8
	err := h.onResponse(&kvpb.ChecksumResponse{
		Descriptor_: routertest.FirstRange(base.RangeDefault),
		Revision:    11,
		Compacted:   9,
	})
	if !errors.Is(err, rpctypes.ErrGRPCCompacted) {
		t.Errorf("a compaction above the requested revision = %v, want %v", err, rpctypes.ErrGRPCCompacted)
	}
}

// A hash that has reached the end of a range continues within another one that has subsumed the next range.
func TestHashKVContinuesAfterMerge(t *testing.T) {
	c := newCluster(t, 2)
	c.fill()
	whole := c.hash(1, base.KeyspaceDefault, 41)
	left, err := c.replicas[1].ChecksumAt(c.Context(), 1, base.RangeDefault, &kvpb.ChecksumRequest{
		Revision:   41,
		Compacted:  41,
		Generation: routertest.Generation,
		Until:      &kvpb.VersionPosition{Key: []byte("k2")},
	})
	must(t, err)
	left.Descriptor_ = desc.Clone(left.Descriptor_)
	left.Descriptor_.End = []byte("k3")
	for from, r := range c.replicas {
		h := &keyspaceHash{replicas: r, keyspace: base.KeyspaceDefault, requested: 41, revision: 41}
		must(t, h.onResponse(left))
		for !h.done {
			must(t, h.hashPage(c.Context()))
		}
		if got := h.answer(); got.Hash != whole.Hash {
			t.Errorf("%s: hash in two parts = %v, want %v", from, got, whole)
		}
	}
}

// An export has all versions up to its revision, through any node, and whatever is written and split in the meantime.
func TestExport(t *testing.T) {
	c := newCluster(t, 3)
	c.Shard(4)
	for i := range 30 {
		c.put(routertest.Sharded, fmt.Sprintf("%d/%d", i%4, i%8), fmt.Sprint("value ", i))
	}
	revision, err := c.replicas[3].StableRevision(c.Context(), routertest.Sharded)
	must(t, err)
	want := 4 // ranges
	for from, r := range c.replicas {
		want++ // each export splits one
		pin := c.Nodes[from].Store.Pin()
		versions, ranges := uint64(0), 0
		for after := new(kvpb.VersionPosition); after != nil; ranges++ {
			after.Revision = math.MaxInt64
			resp, err := r.ExportPage(c.Context(), routertest.Sharded, pin, &kvpb.ExportRequest{
				Revision: revision,
				After:    after,
			})
			must(t, err)
			versions, after = versions+resp.Count, resp.Reached
			c.put(routertest.Sharded, fmt.Sprintf("%d/0", ranges%4), "later")
			if ranges == 0 {
				c.Split(routertest.Sharded, fmt.Sprintf("2/%d", from), 500+base.RangeID(from))
			}
		}
		pin.Close()
		if versions != 30 || ranges != want {
			t.Errorf("%s exported %d versions of %d ranges, want 30 of %d", from, versions, ranges, want)
		}
	}
	c.compact(routertest.Sharded, revision+1)
	var compacted *Compacted
	if _, err := c.replicas[1].ExportPage(c.Context(), routertest.Sharded, nil,
		&kvpb.ExportRequest{Revision: revision}); !errors.As(err, &compacted) {
		t.Errorf("export at a compacted revision = %v, want a Compacted", err)
	}
}

// A check through a node without replicas finds wrong entries of the index.
func TestCheckFindsWrongIndexEntries(t *testing.T) {
	c := newCluster(t, 2)
	status := &clusterpb.StatusResponse{}
	for _, id := range c.Nodes[1].Store.Ranges() {
		status.Ranges = append(status.Ranges, &clusterpb.RangeEntry{Descriptor_: c.Nodes[1].Store.View(id).Descriptor})
	}
	check := func() (findings []string) {
		t.Helper()
		summary := &clusterpb.CheckSummary{}
		must(t, Check(c.Context(), CheckConfig{
			Cluster: c.replicas[2], SnapshotPause: 1,
			Keyspaces: func(context.Context) ([]*metapb.KeyspaceRecord, error) { return nil, nil },
			Status:    func(context.Context) *clusterpb.StatusResponse { return status },
		}, &clusterpb.CheckRequest{}, func(r *clusterpb.CheckResponse) error {
			if f := r.GetFinding(); f != nil {
				findings = append(findings, fmt.Sprintf("%s r%d: %s", f.Keyspace, f.RangeId, f.What))
			}
			if u := r.GetUnseen(); u != nil {
				findings = append(findings, "not checked: "+u.Reason)
			}
			if s := r.GetSummary(); s != nil {
				summary = s
			}
			return nil
		}))
		if summary.Ranges != 4 {
			t.Errorf("the check covered %d ranges, want 4", summary.Ranges)
		}
		return findings
	}
	if got := check(); len(got) > 0 {
		t.Fatalf("findings in a consistent cluster = %q, want none", got)
	}
	wrong := routertest.RangeOn(base.RangeDefault, routertest.Generation+5, 1)
	wrong.End = []byte("m")
	raw, err := desc.Encode(wrong)
	must(t, err)
	key := route.IndexKey(base.KeyspaceDefault, wrong.End)
	_, err = c.Nodes[1].Write(c.Context(), base.KeyspaceMeta, key, &kvpb.Command{Body: &kvpb.Command_Put{
		Put: routertest.Encode(&pb.PutRequest{Key: key, Value: raw})}})
	must(t, err)
	want := []string{
		`default r4: in the index, two ranges contain the keys from ""`,
		"default r4: the index is ahead of the range",
	}
	if got := check(); !slices.Equal(got, want) {
		t.Errorf("findings = %q, want %q", got, want)
	}
}
