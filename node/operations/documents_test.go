package operations

import (
	"fmt"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/rollout"
	"github.com/cairndb/cairn/node/sysrecords"
)

// finalizedWorld returns a cluster of four nodes that was finalized at the version of this release.
func finalizedWorld(t *testing.T) (*world, *Manager) {
	w := newWorld(t, 4, three...)
	m := w.manager(false)
	for id := range uint64(4) {
		n := w.node(t, m, id+1)
		n.Version = base.Release
		w.set(sysrecords.NodeKey(n.NodeId), n)
	}
	if _, _, err := m.Finalize(t.Context(), false); err != nil {
		t.Fatal(err)
	}
	return w, m
}

func setConfig(t *testing.T, m *Manager, text string, schema *string) *clusterpb.SetConfigResponse {
	t.Helper()
	resp, err := m.SetConfig(t.Context(), &clusterpb.SetConfigRequest{Name: "db", Text: text, Schema: schema})
	if err != nil {
		t.Fatal(err)
	}
	return resp
}

func rollOut(version uint64) *metapb.Operation {
	return &metapb.Operation{
		Rollout: &metapb.Rollout{Kind: metapb.RolloutKind_ROLLOUT_KIND_CONFIG, Document: "db", To: version},
	}
}

func TestSchemaStaysAttached(t *testing.T) {
	w, m := finalizedWorld(t)
	setConfig(t, m, "{x: 1, overlays: {zone=new: {x: no}}}", new("properties: {x: {type: integer}}"))
	_, err := m.SetConfig(t.Context(), &clusterpb.SetConfigRequest{Name: "db", Text: "x: one"})
	expectRefused(t, err, base.RefusedMalformed, "violate the schema")

	w.set(sysrecords.NodeKey(5), &metapb.NodeRecord{
		NodeId:   5,
		Name:     "db5",
		Locality: []*metapb.LocalityTier{{Key: "zone", Value: "new"}},
	})
	_, _, err = m.Begin(t.Context(), rollOut(1), false)
	expectRefused(t, err, base.RefusedMalformed, "of node db5 violate the schema")
	if resp := setConfig(t, m, "x: one", new("")); resp.Document.Latest != 2 {
		t.Errorf("without the schema: got %v, want v2", resp)
	}
}

func TestAmbiguousSetStoresOneVersion(t *testing.T) {
	w, m := finalizedWorld(t)
	w.ambiguousWrites = 1
	if resp := setConfig(t, m, "x: 1", nil); resp.Document.Latest != 1 || resp.Unchanged {
		t.Errorf("got %v, want v1 as a new version", resp)
	}
}

func TestHistoryKeepsVersionsInUse(t *testing.T) {
	w, m := finalizedWorld(t)
	for i := 1; i <= rollout.VersionsKept+5; i++ {
		setConfig(t, m, fmt.Sprint("x: ", i), nil)
		if i == 4 {
			w.set(sysrecords.DocumentKey("db"), &metapb.Document{Name: "db", Latest: 4, Stable: 2, Previous: 1})
			if _, _, err := m.Begin(t.Context(), rollOut(4), false); err != nil {
				t.Fatal(err)
			}
		}
	}
	versions, err := sysrecords.DocumentVersions(t.Context(), w, "db")
	if err != nil || len(versions) != rollout.VersionsKept+3 || fmt.Sprint(versions[:4]) != "[1 2 4 6]" {
		t.Errorf("got %v, error %v; want the previous, the stable, the one being rolled out, and the last %d",
			versions, err, rollout.VersionsKept)
	}
}

func TestOverlayRolloutLeavesOtherNodesAlone(t *testing.T) {
	w, m := finalizedWorld(t)
	setConfig(t, m, "x: 1", nil)
	setConfig(t, m, "{x: 1, overlays: {zone=z1: {x: 2}}}", nil)
	w.set(sysrecords.DocumentKey("db"), &metapb.Document{Name: "db", Latest: 2, Stable: 1})
	_, steps, err := m.Begin(t.Context(), rollOut(2), true)
	if want := "[1/4 canary: n1 in zone=z1 2/4 zone: n4 in zone=z1 unchanged: n2, n3]"; err != nil ||
		fmt.Sprint(steps) != want {
		t.Errorf("got %v, error %v; want %s", steps, err, want)
	}
}

func TestPlanStartsWithNodeThatHasShards(t *testing.T) {
	w, m := finalizedWorld(t)
	setConfig(t, m, "x: 1", nil)
	d := w.ranges[101]
	d.Shard, d.Replicas = &metapb.ShardSettings{Group: "db"}, d.Replicas[1:]
	w.putDescriptor(t, d)
	if _, steps, err := m.Begin(t.Context(), rollOut(1), true); err != nil || steps[0] != "1/4 canary: n4 in zone=z1" {
		t.Errorf("got %v, error %v; want n4 first: n1 has no copy, and n2 leads", steps, err)
	}
}

// A node returns with the old binary between the check and the write.
func TestFinalizeComparesNodeRecords(t *testing.T) {
	w, m := finalizedWorld(t)
	announce := func(id uint64, version string) {
		w.set(sysrecords.NodeKey(id), &metapb.NodeRecord{NodeId: id, Version: version})
	}
	for id := range uint64(4) {
		announce(id+1, "0.99.0")
	}
	w.onWrite = func() { announce(5, base.Release) }
	_, _, err := m.Finalize(t.Context(), false)
	expectRefused(t, err, base.RefusedState, "n5 last ran "+base.Release)
}

func TestDeletedDocumentDoesNotReuseVersions(t *testing.T) {
	w, m := finalizedWorld(t)
	setConfig(t, m, "x: 1", new("required: [x]"))
	w.set(sysrecords.DocumentKey("db"), &metapb.Document{Name: "db", Latest: 1, Stable: 1})
	expectRefused(t, m.DeleteConfig(t.Context(), "db", false), base.RefusedState, "nodes have db v1")
	if err := m.DeleteConfig(t.Context(), "db", true); err != nil {
		t.Fatal(err)
	}
	setConfig(t, m, "y: 1", nil)
	if versions, err := sysrecords.DocumentVersions(t.Context(), w, "db"); err != nil || fmt.Sprint(versions) != "[2]" {
		t.Errorf("got versions %v, error %v; want only v2", versions, err)
	}
}
