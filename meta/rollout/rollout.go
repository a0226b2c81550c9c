// Package rollout brings a change to the nodes of a cluster in stages. The change is a new version of a document (a
// named set of settings), a restart, or another binary. The package does no I/O and reads no clock.
// docs/design/rollouts.md explains each rule with the accident that it prevents.
//
// A rollout is an operation in `sys`. It takes one batch of nodes at a time, all from one failure domain:
//
//	no batch → reserved → applying → baking → no batch
//
// A reserved batch receives no new replicas. It then applies the change, and bakes: it must stay healthy for a while
// before the next batch starts.
//
// The Driver runs on the leader of `sys`. Each of its steps is one transaction, valid only if no record of its State
// has changed, so the next leader continues from the records. A node's targets are the versions that it should have,
// and any restart that is due. Targets are not stored: the driver derives them for each heartbeat, and each Node
// reports the versions that it runs.
//
//	start.go    requests of operators
//	driver.go   heartbeats and targets
//	step.go     the transitions; start here
//	batch.go    which nodes are next
//	gates.go    the verdict on a batch
//	traffic.go  the gate for latency and errors, with its measurements in window.go
//	node.go     the node's side
//	version.go  finalizing an upgrade
//
// # Documents
//
// The package also parses configuration documents, and computes the settings of each node.
//
// A document is a YAML or JSON object of settings. Its key "overlays" holds the settings that differ for a shard group,
// a locality or a node:
//
//	cache_size: 4GB
//	password: ${secret:replication}
//	overlays:
//	  group=orders: {cache_size: 8GB}
//	  zone=a:       {cache_size: 6GB}
//	  node=db1:     {log_level: debug}
//
// Overlays apply in that order, with localities from the outermost tier inwards. Each replaces whole top-level keys;
// null removes one.
package rollout

import (
	"cmp"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/calendar"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/operation"
)

// Short names of the kinds and phases.
const (
	config  = metapb.RolloutKind_ROLLOUT_KIND_CONFIG
	restart = metapb.RolloutKind_ROLLOUT_KIND_RESTART
	upgrade = metapb.RolloutKind_ROLLOUT_KIND_UPGRADE

	noBatch  = metapb.RolloutPhase_ROLLOUT_PHASE_UNSPECIFIED
	reserved = metapb.RolloutPhase_ROLLOUT_PHASE_RESERVED
	applying = metapb.RolloutPhase_ROLLOUT_PHASE_APPLYING
	baking   = metapb.RolloutPhase_ROLLOUT_PHASE_BAKING

	running   = metapb.OperationState_OPERATION_STATE_RUNNING
	paused    = metapb.OperationState_OPERATION_STATE_PAUSED
	done      = metapb.OperationState_OPERATION_STATE_DONE
	cancelled = metapb.OperationState_OPERATION_STATE_CANCELLED
	failed    = metapb.OperationState_OPERATION_STATE_FAILED
)

// State holds the records of `sys` at one revision. It is immutable.
type State struct {
	Revision   int64
	Version    base.Version // finalized
	Operations []*metapb.Operation
	Nodes      []*metapb.NodeRecord // sorted by id
	Documents  []*metapb.Document
	// FinalizeAfter is how long all nodes must run a new version before it is finalized automatically; 0 means never.
	FinalizeAfter time.Duration
	Window        calendar.Window // no batch starts while it is closed; see operation.AwaitsWindow
}

// Change is a set of records to write atomically, on the condition that no record of the State has changed, and none
// was added.
type Change struct {
	Op       *metapb.Operation
	Document *metapb.Document // nil if unchanged
	What     string           // describes the step, for events
}

// Survey is the state of the ranges and shards, collected from the nodes.
type Survey interface {
	// Began returns when collecting began.
	Began() base.Instant
	// Unsafe returns why the nodes must not be unavailable at the same time, given the nodes that are already down or
	// behind. It returns "" if that is safe. stop is false for a change of settings; Unsafe then ignores ranges with
	// too few voters to tolerate any failure.
	Unsafe(nodes []uint64, stop bool) string
	// Behind returns why a node has not caught up, or "".
	Behind(node uint64) string
	// Leaders returns the number of ranges and shards that a node leads.
	Leaders(node uint64) uint64
	// LeadersOf returns the number of a group's shards that a node leads. The empty name stands for Cairn's ranges.
	LeadersOf(group string, node uint64) uint64
	// Holders returns the nodes that have a copy of a shard of the group, sorted.
	Holders(group string) []uint64
	// ShardLeaders returns the nodes that lead a shard of any group, sorted.
	ShardLeaders() []uint64
}

// Rollouts returns the active rollouts.
func (s *State) Rollouts() (out []*metapb.Operation) {
	for _, op := range s.Operations {
		if op.Rollout != nil && operation.Active(op) {
			out = append(out, op)
		}
	}
	return out
}

// Document returns a document, or nil.
func (s *State) Document(name string) *metapb.Document {
	if i := slices.IndexFunc(s.Documents, func(d *metapb.Document) bool { return d.Name == name }); i >= 0 {
		return s.Documents[i]
	}
	return nil
}

// Members returns the nodes that have not left for good.
func (s *State) Members() []*metapb.NodeRecord {
	return slices.DeleteFunc(slices.Clone(s.Nodes), func(n *metapb.NodeRecord) bool {
		return liveness.IsFinal(n.State)
	})
}

// member returns a node's record, or nil if it is not a member.
func (s *State) member(id uint64) *metapb.NodeRecord {
	i, ok := slices.BinarySearchFunc(s.Nodes, id, func(n *metapb.NodeRecord, id uint64) int {
		return cmp.Compare(n.NodeId, id)
	})
	if !ok || liveness.IsFinal(s.Nodes[i].State) {
		return nil
	}
	return s.Nodes[i]
}

// scope returns the members that take part in a rollout, sorted.
func (s *State) scope(r *metapb.Rollout) (ids []uint64) {
	for _, n := range s.Members() {
		if r.Kind == config && !has(r.Exempt, n.NodeId) || has(r.Scope, n.NodeId) {
			ids = append(ids, n.NodeId)
		}
	}
	return ids
}

// memberIDs returns the ids of all members, sorted.
func (s *State) memberIDs() (ids []uint64) {
	for _, n := range s.Members() {
		ids = append(ids, n.NodeId)
	}
	return ids
}

// has reports whether a sorted list contains id.
func has(sorted []uint64, id uint64) bool {
	_, ok := slices.BinarySearch(sorted, id)
	return ok
}

// union returns the elements of both lists, sorted and without duplicates.
func union[T cmp.Ordered](a, b []T) []T {
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(a, b))))
}

// sortedSet returns the ids in ascending order, without duplicates.
func sortedSet(ids []uint64) []uint64 { return union(ids, nil) }

// filter returns the ids for which keep is true.
func filter(ids []uint64, keep func(id uint64) bool) []uint64 {
	return slices.DeleteFunc(slices.Clone(ids), func(id uint64) bool { return !keep(id) })
}

// without returns the ids that are not in a sorted list.
func without(ids, sorted []uint64) []uint64 {
	return filter(ids, func(id uint64) bool { return !has(sorted, id) })
}
