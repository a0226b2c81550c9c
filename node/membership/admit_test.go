package membership

import (
	"errors"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/sysrecords"
)

func (m *machine) change(t *testing.T, id base.NodeID, e liveness.Event) *metapb.NodeRecord {
	t.Helper()
	after, err := UpdateRecord(t.Context(), m, id, func(r *metapb.NodeRecord) (*metapb.NodeRecord, error) {
		return liveness.Apply(r, e, "requested by a test", 1)
	})
	if err != nil {
		t.Fatal(err)
	}
	return after
}

// An announcement updates what a node reports about itself. It keeps the flags and the epoch, which others decide.
func TestAnnounceKeepsFlagsAndEpoch(t *testing.T) {
	w := newWorld(t)
	ms := w.cluster(2)
	before := ms[0].record(t, 2)
	if before.Generation != 2 || before.State != metapb.NodeState_NODE_STATE_ACTIVE {
		t.Errorf("record after the first announcement: got %v, want active at generation 2", before)
	}
	if _, err := ms[1].announce(); err != nil { // without any change
		t.Fatal(err)
	}
	if r := ms[0].record(t, 2); !proto.Equal(r, before) {
		t.Errorf("record after an announcement without changes: got %v, want %v", r, before)
	}

	ms[0].change(t, 2, liveness.Drain)
	suspected := ms[0].change(t, 2, liveness.Suspected)
	if _, err := ms[1].announce(); err != nil { // the same start: the node is still suspect
		t.Fatal(err)
	}
	if r := ms[0].record(t, 2); !proto.Equal(r, suspected) {
		t.Errorf("record after an announcement of the same, suspect start: got %v, want %v", r, suspected)
	}
	failed := ms[0].change(t, 2, liveness.Failed)
	if failed.Epoch != 1 {
		t.Errorf("epoch of the failed node: got %d, want 1", failed.Epoch)
	}
	ms[1].stop()
	ms[1].cfg.Self = &metapb.NodeRecord{
		Address:    ms[1].address,
		Version:    base.Release,
		Attributes: []string{"ssd"},
		DiskBytes:  7,
		Cpus:       3,
	}
	ms[1].start()
	ms[1].mustEnter()
	if _, err := ms[1].announce(); err != nil {
		t.Fatal(err)
	}
	r := ms[0].record(t, 2)
	if r.State != metapb.NodeState_NODE_STATE_ACTIVE || r.Epoch != 1 ||
		r.Generation != failed.Generation+1 || !r.Cordoned || !r.Draining ||
		r.Incarnation != 2 || len(r.Attributes) != 1 || r.DiskBytes != 7 || r.Cpus != 3 {
		t.Errorf(
			"record of the failed node after its restart: got %v, want active at epoch 1, with its flags and its new attributes",
			r)
	}

	ms[0].change(t, 2, liveness.Leave)
	ms[1].stop()
	ms[1].start()
	ms[1].mustEnter()
	if _, err := ms[1].announce(); err != nil {
		t.Fatal(err)
	}
	if r := ms[0].record(t, 2); r.State != metapb.NodeState_NODE_STATE_LEAVING {
		t.Errorf("record of a leaving node after its restart: got %v, want LEAVING", r)
	}
	ms[0].change(t, 2, liveness.Left)
	_, err := ms[1].announce()
	wantRefused(t, err, "n2 was removed from the cluster (requested by a test): start with an empty store directory")
}

func TestChangeRetriesAfterConflict(t *testing.T) {
	w := newWorld(t)
	m := w.cluster(1)[0]
	sys := w.sys(m.store.id.ClusterId)

	sys.ambiguous = 1
	if r := m.change(t, 1, liveness.Cordon); !r.Cordoned || m.record(t, 1).Generation != r.Generation {
		t.Errorf("change with an ambiguous result: got %v, want it cordoned and equal to the stored %v",
			r, m.record(t, 1))
	}
	tries := 0
	r, err := UpdateRecord(t.Context(), m, 1, func(r *metapb.NodeRecord) (*metapb.NodeRecord, error) {
		tries++
		if tries == 1 {
			m.change(t, 1, liveness.Uncordon) // a concurrent change
		}
		return liveness.Apply(r, liveness.Suspected, "why", 1)
	})
	if err != nil || tries != 2 || r.Cordoned || r.State != metapb.NodeState_NODE_STATE_SUSPECT ||
		!proto.Equal(r, m.record(t, 1)) {
		t.Errorf("after a concurrent change: got %d tries, %v, error %v; want 2 tries, and both changes", tries, r, err)
	}
	var refused *base.Refused
	if _, err := UpdateRecord(t.Context(), m, 9, nil); !errors.As(err, &refused) || refused.For != base.RefusedUnknown {
		t.Errorf("unknown node: got error %v, want a refusal", err)
	}
}

// A new node of a secure cluster trusts only the keys in the records that it receives when it joins. Without the
// founder's record, it cannot reach any node.
func TestNoNodeJoinsBeforeFounderHasRecord(t *testing.T) {
	node := &metapb.NodeRecord{Address: "db2:7400", StoreUuid: make([]byte, uuidLen)}
	n := newNewcomer(node, nil, &metapb.StoreIdentity{ClusterId: 1, NodeId: sysrecords.FounderID}, 1)
	n.answer = &clusterpb.IdentityResponse{StoreUuid: node.StoreUuid}
	table := &nodeTable{last: sysrecords.FounderID}
	if _, err := admit(table, n); err == nil || isRefused(err) {
		t.Errorf("before the founder's announcement: got error %v, want one after which the node tries again", err)
	}
	table.nodes = []versionedRecord{{record: &metapb.NodeRecord{NodeId: sysrecords.FounderID}}}
	if _, err := admit(table, n); err != nil {
		t.Errorf("after the founder's announcement: %v", err)
	}
}
