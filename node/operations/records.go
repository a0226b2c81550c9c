package operations

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/calendar"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/rollout"
	"github.com/cairndb/cairn/node/sysrecords"
)

// records holds the records that a change is based on, with the revisions at which they were read.
type records struct {
	lastOpID        uint64 // the highest operation id so far
	counterRevision int64  // the revision of the counter that stores lastOpID
	ops             []*metapb.Operation
	nodes           []*metapb.NodeRecord
	revision        map[string]int64 // the mod revisions of the operations and nodes, by key
	nodeKeys        map[uint64][]byte
	changed         []*metapb.Operation // the operations that addChange has put into a transaction
	created         *metapb.Operation   // the operation that addNewOperation has put into a transaction, or nil

	readRevision int64 // the revision of `sys` at which all records were read
	documents    []*metapb.Document
	version      base.Version
	policies     []*metapb.PolicyRecord
}

func (r *records) rolloutState() *rollout.State {
	return &rollout.State{
		Revision:      r.readRevision,
		Version:       r.version,
		Operations:    r.ops,
		Nodes:         r.nodes,
		Documents:     r.documents,
		FinalizeAfter: time.Duration(clusterRecord(r.policies).Cluster.GetFinalizeAfterMillis()) * time.Millisecond,
		Window:        calendar.WindowOf(r.policies),
	}
}

// requireUnchanged makes a transaction fail if any operation, node, document or the cluster version was written since
// the records were read.
func (r *records) requireUnchanged(t *sysrecords.Txn) {
	t.IfNotWrittenAfter(r.readRevision, sysrecords.ClusterVersionKey(), nil)
	for _, span := range []func() (start, end []byte){
		sysrecords.OperationSpan, sysrecords.NodeSpan, sysrecords.DocumentSpan,
	} {
		start, end := span()
		t.IfNotWrittenAfter(r.readRevision, start, end)
	}
}

// addNewOperation adds a new operation to a transaction.
func (r *records) addNewOperation(t *sysrecords.Txn, c operation.Change) {
	assert.Debug(c.Op.OpId == r.lastOpID+1, "a new operation does not get the next id")
	t.IfModRevision(sysrecords.OperationCounterKey(), r.counterRevision)
	t.PutCounter(sysrecords.OperationCounterKey(), c.Op.OpId)
	r.created = c.Op
	r.addChange(t, c)
	r.prune(t)
}

// addChange adds a change to a transaction, on the condition that its records have not changed since they were read.
func (r *records) addChange(t *sysrecords.Txn, c operation.Change) {
	if c.Op != nil {
		key := sysrecords.OperationKey(c.Op.OpId)
		t.IfModRevision(key, r.revision[string(key)])
		t.PutMessage(key, c.Op)
		r.changed = append(r.changed, c.Op)
	}
	for _, n := range c.Nodes {
		old, err := r.node(n.NodeId)
		assert.Debug(err == nil && liveness.IsSuccessor(old, n),
			"a node's record is replaced by one that does not follow from it")
		key := r.nodeKeys[n.NodeId]
		t.IfModRevision(key, r.revision[string(key)])
		t.PutMessage(key, n)
	}
}

// addFinalization adds the version that all nodes run to a transaction as the cluster version, and returns it.
func (r *records) addFinalization(t *sysrecords.Txn) (base.Version, error) {
	version, err := rollout.Finalize(r.rolloutState())
	assert.Debug(err != nil || !version.Less(r.version), "the cluster version decreases")
	r.requireUnchanged(t)
	t.Put(sysrecords.ClusterVersionKey(), []byte(version.String()))
	return version, err
}

func (r *records) operation(id uint64) (*metapb.Operation, error) {
	for _, op := range r.ops {
		if op.OpId == id {
			return op, nil
		}
	}
	return nil, noOperation(id)
}

func noOperation(id uint64) error {
	return &base.Refused{
		For:     base.RefusedUnknown,
		Reason:  fmt.Sprintf("operation %d does not exist", id),
		Instead: "list operations with cairn op ls --all",
	}
}

func (r *records) node(id uint64) (*metapb.NodeRecord, error) {
	var known []uint64
	for _, n := range r.nodes {
		if n.NodeId == id {
			return n, nil
		}
		known = append(known, n.NodeId)
	}
	return nil, &base.Refused{
		For:     base.RefusedUnknown,
		Reason:  fmt.Sprintf("unknown node %s", base.NodeID(id)),
		Instead: "the cluster has " + operation.FormatNodes(known),
	}
}

// prune deletes the ended operations in excess of operationsKept, starting with those that ended first. A record does
// not change after its operation has ended, so the revisions give that order without any clock.
func (r *records) prune(t *sysrecords.Txn) {
	ended := slices.DeleteFunc(slices.Clone(r.ops), operation.Active)
	endedAt := func(op *metapb.Operation) int64 { return r.revision[string(sysrecords.OperationKey(op.OpId))] }
	slices.SortStableFunc(ended, func(a, b *metapb.Operation) int { return cmp.Compare(endedAt(a), endedAt(b)) })
	// This runs once for each new operation, so deleting up to two eventually removes any excess.
	for i := 0; i < len(ended)-operationsKept && i < 2; i++ {
		key := sysrecords.OperationKey(ended[i].OpId)
		t.IfModRevision(key, r.revision[string(key)])
		assert.Debug(!operation.Active(ended[i]) && r.revision[string(key)] != 0,
			"an active or unknown operation is pruned")
		t.Delete(key)
	}
}

// checkSuccessor asserts that an operation which is about to be written follows from its stored record.
func (r *records) checkSuccessor(op *metapb.Operation) {
	if op.OpId > r.lastOpID { // a new operation
		return
	}
	old, err := r.operation(op.OpId)
	assert.Debug(err == nil && operation.Active(old), "an operation changes after it has ended")
	assert.Debug(op.Generation > old.GetGeneration(), "an operation is replaced by a record that is not newer")
	assert.Debug(op.Kind == old.GetKind() || old.GetScheduled() != nil, "an operation changes its kind")
}
