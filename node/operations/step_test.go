package operations

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/rollout"
	"github.com/cairndb/cairn/node/sysrecords"
)

// A step of a rollout commits only if no record has changed since it was read. The tests of meta/rollout assume this.
func TestRolloutStepNeedsUnchangedRecords(t *testing.T) {
	for name, key := range map[string][]byte{
		"nothing":             nil,
		"the rollout":         sysrecords.OperationKey(1),
		"another operation":   sysrecords.OperationKey(2),
		"a new node":          sysrecords.NodeKey(5),
		"a document":          sysrecords.DocumentKey("db"),
		"the cluster version": sysrecords.ClusterVersionKey(),
	} {
		w, m := finalizedWorld(t)
		r, err := m.ledger.readRecords(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if key != nil {
			w.set(key, &metapb.Operation{})
		}
		before := w.revision
		if err := m.rollouts.store(t.Context(), r, &rollout.Change{Op: &metapb.Operation{OpId: 1}}); err != nil {
			t.Fatal(err)
		}
		if written := w.revision != before; written != (key == nil) {
			t.Errorf("%s has changed: got written = %t", name, written)
		}
	}
}
