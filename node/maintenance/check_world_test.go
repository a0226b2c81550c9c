package maintenance

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// checkWorld is a cluster of three nodes. Each replica has its own engine, whose data the tests damage.
type checkWorld struct {
	t       *testing.T
	records []*metapb.KeyspaceRecord

	mu         sync.Mutex
	index      map[base.KeyspaceID]map[string][]byte // by the keyspace that holds it
	ranges     map[base.RangeID]map[base.NodeID]*testReplica
	down       map[base.NodeID]string // unreachable nodes, with the reason
	indexReads int                    // number of reads of the index
	told       []string               // the divergences that were reported to nodes

	onIndexRead func(look int)                                               // called before each read of the index
	onChecksum  func(base.NodeID, base.RangeID, *kvpb.ChecksumRequest) error // called before a replica answers
}

// testReplica is one replica of a checkWorld.
type testReplica struct {
	desc                *metapb.RangeDescriptor
	revision, compacted int64
	unconfirmed         bool
	eng                 engine.Engine
}

const shards = base.KeyspaceID(100)

// newCheckWorld returns a healthy cluster with the keyspaces of every cluster and "shards", which is split at g and p.
func newCheckWorld(t *testing.T) *checkWorld {
	w := &checkWorld{
		t:           t,
		index:       map[base.KeyspaceID]map[string][]byte{base.KeyspaceRoot: {}, base.KeyspaceMeta: {}},
		ranges:      map[base.RangeID]map[base.NodeID]*testReplica{},
		down:        map[base.NodeID]string{},
		onIndexRead: func(int) {},
		onChecksum:  func(base.NodeID, base.RangeID, *kvpb.ChecksumRequest) error { return nil },
		records: []*metapb.KeyspaceRecord{
			{KeyspaceId: uint64(shards), Name: "shards", State: metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE},
			{KeyspaceId: 101, Name: "half", State: metapb.KeyspaceState_KEYSPACE_STATE_CREATING},
		},
	}
	for ks := base.KeyspaceRoot; ks <= base.KeyspaceDefault; ks++ {
		w.add(base.RangeID(ks), ks, "", "")
	}
	w.add(100, shards, "", "g")
	w.add(101, shards, "g", "p")
	w.add(102, shards, "p", "")
	return w
}

// add creates a range with three replicas and some versions, and its index entry.
func (w *checkWorld) add(id base.RangeID, ks base.KeyspaceID, start, end string) {
	d := &metapb.RangeDescriptor{
		RangeId:       uint64(id),
		KeyspaceId:    uint64(ks),
		Start:         []byte(start),
		End:           []byte(end),
		Generation:    3,
		NextReplicaId: 4,
	}
	for n := uint64(1); n <= 3; n++ {
		d.Replicas = append(d.Replicas, &metapb.Replica{
			ReplicaId: n,
			NodeId:    n,
			Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
		})
	}
	w.ranges[id] = map[base.NodeID]*testReplica{}
	for n := base.NodeID(1); n <= 3; n++ {
		w.ranges[id][n] = &testReplica{desc: d, revision: 10, eng: engine.NewMem()}
		for i, k := range []string{"a", "b", "c"} {
			w.write(id, n, start+k, int64(i+2), "value of "+k)
			w.write(id, n, start+k, int64(i+6), "new value of "+k)
		}
	}
	w.list(d)
}

func (w *checkWorld) write(id base.RangeID, node base.NodeID, key string, revision int64, value string) {
	c := w.ranges[id][node]
	b := c.eng.NewBatch()
	defer b.Close()
	k := keys.Data(nil, base.KeyspaceID(c.desc.KeyspaceId), []byte(key), base.Revision(revision))
	if value == "" {
		must(w.t, b.Delete(k))
	} else {
		must(w.t, b.Set(k, []byte(value)))
	}
	must(w.t, b.CommitNoSync())
}

// list writes the index entry of a descriptor.
func (w *checkWorld) list(d *metapb.RangeDescriptor) {
	if in, ok := route.IndexKeyspace(base.KeyspaceID(d.KeyspaceId)); ok {
		raw, err := desc.Encode(d)
		must(w.t, err)
		w.index[in][string(route.DescriptorKey(d))] = raw
	}
}

func (w *checkWorld) unlist(id base.RangeID) {
	d := w.descriptorOf(id)
	in, _ := route.IndexKeyspace(base.KeyspaceID(d.KeyspaceId))
	delete(w.index[in], string(route.DescriptorKey(d)))
}

// descriptorOf returns the descriptor of a range.
func (w *checkWorld) descriptorOf(id base.RangeID) *metapb.RangeDescriptor {
	return w.ranges[id][1].desc
}

// setDescriptor changes the descriptor of all replicas of a range, but not its index entry.
func (w *checkWorld) setDescriptor(id base.RangeID, change func(*metapb.RangeDescriptor)) *metapb.RangeDescriptor {
	d := desc.Clone(w.descriptorOf(id))
	change(d)
	for _, c := range w.ranges[id] {
		c.desc = d
	}
	return d
}

func (w *checkWorld) Range(_ context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if ks == base.KeyspaceRoot {
		w.indexReads++
		w.onIndexRead(w.indexReads)
	}
	resp := &pb.RangeResponse{}
	for k, v := range w.index[ks] {
		if k >= string(req.Key) {
			resp.Kvs = append(resp.Kvs, &mvccpb.KeyValue{Key: []byte(k), Value: v})
		}
	}
	slices.SortFunc(resp.Kvs, func(a, b *mvccpb.KeyValue) int { return strings.Compare(string(a.Key), string(b.Key)) })
	if len(resp.Kvs) > 2 { // a page
		resp.Kvs, resp.More = resp.Kvs[:2], true
	}
	return resp, nil
}

func (w *checkWorld) Descriptor(_ context.Context, ks base.KeyspaceID, key []byte) (*metapb.RangeDescriptor, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, copies := range w.ranges {
		for n, c := range copies {
			if w.down[n] == "" && desc.Contains(c.desc, ks, key) {
				return c.desc, nil
			}
		}
	}
	return nil, &route.NoRange{Keyspace: ks, Asked: 1}
}

func (w *checkWorld) ChecksumAt(
	_ context.Context, node base.NodeID, id base.RangeID, req *kvpb.ChecksumRequest,
) (*kvpb.ChecksumResponse, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.down[node] != "" {
		return nil, &base.NotLeader{Range: id}
	}
	if err := w.onChecksum(node, id, req); err != nil {
		return nil, err
	}
	c := w.ranges[id][node]
	if c == nil {
		return nil, &base.RangeMoved{Range: id}
	}
	resp := &kvpb.ChecksumResponse{Descriptor_: c.desc, Revision: c.revision, Compacted: c.compacted}
	resp.Unconfirmed = c.unconfirmed
	if req.Revision == 0 || req.Generation != c.desc.Generation || req.Compacted < c.compacted {
		return resp, nil
	}
	if c.revision < req.Revision {
		return nil, status.Error(codes.OutOfRange, "the replica lacks the revision")
	}
	p := apply.Page{
		Revision:  base.Revision(req.Revision),
		Compacted: base.Revision(req.Compacted),
		State:     req.State,
		Bytes:     64,
	}
	if req.Limit > 0 {
		p.Bytes = int(min(req.Limit, 64))
	}
	for from, to := range map[*kvpb.VersionPosition]**apply.Position{req.After: &p.After, req.Until: &p.Until} {
		if from != nil {
			*to = &apply.Position{Key: from.Key, Revision: base.Revision(from.Revision)}
		}
	}
	h, err := apply.HashVersions(c.eng, c.desc, p, func(int) error { return nil })
	if err != nil {
		return nil, err
	}
	resp.Hashed, resp.Sum, resp.State, resp.End, resp.Versions, resp.Bytes = true,
		h.Sum, h.State, h.End, uint64(h.Versions), uint64(h.Bytes)
	if !h.End {
		resp.Reached = &kvpb.VersionPosition{Key: h.Reached.Key, Revision: int64(h.Reached.Revision)}
	}
	return resp, nil
}

func (w *checkWorld) ReportDivergenceTo(_ context.Context, node base.NodeID, d *nodepb.Divergence) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.told = append(w.told, fmt.Sprintf("%s outvoted=%t", node, d.Outvoted))
	return nil
}

// status returns the status of the nodes and ranges, without those that are down.
func (w *checkWorld) status(context.Context) *clusterpb.StatusResponse {
	w.mu.Lock()
	defer w.mu.Unlock()
	st := &clusterpb.StatusResponse{}
	for n := base.NodeID(1); n <= 3; n++ {
		st.Nodes = append(st.Nodes, &clusterpb.NodeEntry{
			Node:      &metapb.NodeRecord{NodeId: uint64(n)},
			Reachable: w.down[n] == "",
			Error:     w.down[n],
		})
	}
	for _, copies := range w.ranges {
		var newest *metapb.RangeDescriptor
		for n, c := range copies {
			if w.down[n] == "" && c.desc.Generation > newest.GetGeneration() {
				newest = c.desc
			}
		}
		if newest != nil {
			st.Ranges = append(st.Ranges, &clusterpb.RangeEntry{Descriptor_: newest})
		}
	}
	return st
}

func (w *checkWorld) config() CheckConfig {
	return CheckConfig{
		Cluster: w, Status: w.status, SnapshotPause: time.Millisecond,
		Keyspaces: func(context.Context) ([]*metapb.KeyspaceRecord, error) { return w.records, nil },
	}
}

// expectCheck runs a check, and compares its findings and what it could not see, a line each, sorted, with their
// expected beginnings. It returns the summary.
func (w *checkWorld) expectCheck(
	name string, req *clusterpb.CheckRequest, want ...string,
) (sum *clusterpb.CheckSummary) {
	w.t.Helper()
	ctx, cancel := context.WithTimeout(w.t.Context(), time.Minute)
	defer cancel()
	var got []string
	err := Check(ctx, w.config(), req, func(r *clusterpb.CheckResponse) error {
		if sum != nil {
			return errors.New("a response follows the summary")
		}
		switch b := r.Body.(type) {
		case *clusterpb.CheckResponse_Finding:
			f := b.Finding
			if f.Here == "" || f.There == "" || f.Next == "" {
				w.t.Errorf("%s: finding with an empty field: %v", name, f)
			}
			got = append(got, fmt.Sprintf("%s %s r%d n%d: %s",
				strings.TrimPrefix(f.Part.String(), "CHECK_PART_"), f.Keyspace, f.RangeId, f.NodeId, f.What))
		case *clusterpb.CheckResponse_Unseen:
			u := b.Unseen
			got = append(got, fmt.Sprintf("UNSEEN %s r%d n%d, %d replicas: %s",
				u.Keyspace, u.RangeId, u.NodeId, u.Replicas, u.Reason))
		case *clusterpb.CheckResponse_Summary:
			sum = b.Summary
		}
		return nil
	})
	must(w.t, err)
	slices.Sort(got)
	if !slices.EqualFunc(got, want, strings.HasPrefix) {
		w.t.Errorf("%s: got findings\n%s\nwant\n%s", name, strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
	return sum
}
