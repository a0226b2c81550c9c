// Package reshard decides whether the leader of a shard may split it, or merge it with a neighbor.
//
// A split is a planned hand-over to two successors, and a merge is the reverse (docs/design/splits.md):
//
//  1. Plan: the leader checks the Request, chooses the key, and lets all copies prepare (Prepared).
//  2. Stop: the leader stops serving, and waits until enough copies have reached its last position (Stop).
//  3. Commit: one command ends the sources, and creates the new shards (meta/desc).
//  4. Open: each new shard gets a leader as after a hand-over, and that leader settles it (meta/shards/leadership).
//
// Any failure before step 3 cancels the attempt. After step 3, the descriptors have all that a leader needs, so an
// attempt is never stored, and any node can tell how it has ended (Outcome).
//
// The package does no I/O. node/shards/resharder.go carries out the steps.
//
// # Claims
//
// DecideClaim decides what a node does with an outdated copy: a copy of a partitioned shard for which the node has
// no replica.
//
// In a modulo group such a copy is deleted. In a partitioned group, its shard may have split or merged, and the new
// shards may count on its data. The node may not even have seen that change, because a Raft snapshot can skip it. So
// the node first finds the shards that now cover the copy's span, and then cuts the copy, drops it, or waits.
//
// A claim is the node's durable record of a copy. The results of a cut are claimed before the storage's Cut, and its
// sources are released afterwards. So two claims overlap only while a cut is unfinished, and the one with the lower
// generation is its source. A shard gets no call of the storage while the claim of another shard overlaps it.
//
// node/shards/cleanup_outdated.go carries out the decisions.
//
// # Triggers
//
// Triggers decides when a shard of a partitioned group splits or merges without an operator. The leader of each
// shard passes its size and load to its Triggers once a second, carries out the TriggerAction that is due, and reports
// the outcome. docs/design/splits.md has the reasons for the rules.
//
// The state is only in memory. A new leader measures again, which delays a split or merge, but never causes one.
//
// # Heat
//
// A HeatHistory keeps the recent load of shards, from which the console draws load over keys and time.
//
// The span of a shard never changes. So the load of one shard under one leader is a band in that picture: the span
// gives its height, and a series of rates its length. Each node records the bands of the shards that it leads, and
// sends nothing until it is asked. The package has no goroutines, locks, clocks or I/O.
package reshard

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// ErrNoKey means that the storage has found no key at which a split would help.
var ErrNoKey = errors.New("the storage finds no key that divides the shard")

// Request asks for a split or a merge.
type Request struct {
	Sources []*metapb.RangeDescriptor // one for a split, or two neighbors in key order for a merge
	Key     []byte                    // the start of the right shard of a split; empty: the storage proposes it
	ByLoad  bool                      // the storage should halve the requests instead of the bytes
	// Automatic is set if no operator has asked. The change can then wait for all voters, and may be undone later.
	Automatic bool
	Reason    string // for operators
}

// IsMerge reports whether the request is for a merge.
func (r Request) IsMerge() bool { return len(r.Sources) == 2 }

// String returns a phrase such as "merge orders/3 and orders/4".
func (r Request) String() string {
	if r.IsMerge() {
		return fmt.Sprintf("merge %s and %s", desc.ShardName(r.Sources[0]), desc.ShardName(r.Sources[1]))
	}
	return "split " + desc.ShardName(r.Sources[0])
}

// Check returns the reason why the descriptors rule the request out, or nil. The sources of a merge may still be on
// different nodes.
func (r Request) Check() error {
	for _, d := range r.Sources {
		switch err := CheckSource(d); {
		case err != nil && r.IsMerge():
			return fmt.Errorf("%s: %w", desc.ShardName(d), err)
		case err != nil:
			return err
		}
	}
	if r.IsMerge() {
		return checkPair(r.Sources[0], r.Sources[1])
	}
	if len(r.Key) > 0 {
		return desc.CheckSplitKey(r.Sources[0], r.Key)
	}
	return nil
}

// checkPair checks the sources of a merge. One of them will take on the replicas of the other. So a repair or a
// conversion must have reached both, or the merge would undo it.
func checkPair(left, right *metapb.RangeDescriptor) error {
	if !desc.Adjacent(left, right) {
		return errors.New("the shards are not neighbors")
	}
	for _, kind := range []metapb.ReplicaKind{desc.Copy, desc.Witness} {
		if len(desc.NodesOfKind(left, kind)) != len(desc.NodesOfKind(right, kind)) {
			return errors.New("the shards differ in their number of copies or witnesses: " +
				"wait until both follow their policy")
		}
	}
	return desc.CheckSameAcks(left, right)
}

// CheckSource returns the reason why a shard can neither split nor merge now, or nil.
func CheckSource(d *metapb.RangeDescriptor) error {
	if desc.ModeOf(d) == desc.ModeSelfElecting {
		return errors.New("the database elects its own leaders, so Cairn cannot stop the shard for a cut")
	}
	return desc.CheckReshard(d)
}

// ChooseKey returns the key of a split, given the proposal of the storage. Without a proposal, an operator can still
// halve a span of hashes, for example to prepare an empty shard for a load.
func (r Request) ChooseKey(proposed []byte) ([]byte, error) {
	d := r.Sources[0]
	if len(proposed) > 0 {
		if err := desc.CheckSplitKey(d, proposed); err != nil {
			return nil, fmt.Errorf("the storage has proposed an invalid key: %w", err)
		}
		return proposed, nil
	}
	if r.Automatic || d.Shard.Partition != metapb.ShardPartition_SHARD_PARTITION_HASH {
		return nil, ErrNoKey
	}
	first, last := uint64(0), uint64(math.MaxUint64)
	if len(d.Start) > 0 {
		first = binary.BigEndian.Uint64(d.Start)
	}
	if len(d.End) > 0 {
		last = binary.BigEndian.Uint64(d.End) - 1
	}
	if first == last {
		return nil, ErrNoKey
	}
	return binary.BigEndian.AppendUint64(nil, first+(last-first)/2+1), nil
}

// Cut returns the planned change. It has no positions, and its results have no IDs yet. A split needs r.Key.
func (r Request) Cut() *metapb.ShardCut {
	cut := &metapb.ShardCut{Reason: r.Reason}
	for _, d := range r.Sources {
		cut.From = append(cut.From, &metapb.ShardPart{Id: desc.ShardNumber(d), Start: d.Start, End: d.End})
	}
	if first := r.Sources[0]; r.IsMerge() {
		cut.To = []*metapb.ShardPart{{Start: first.Start, End: r.Sources[1].End}}
	} else {
		cut.To = []*metapb.ShardPart{{Start: first.Start, End: r.Key}, {Start: r.Key, End: first.End}}
	}
	return cut
}

// Absences tells by node why a replica cannot take part in a cut. Each text completes "the copy on n2 …".
type Absences map[base.NodeID]string

// CheckNodes is CheckQuorum for nodes that are down. The merge of two ranges also needs witnesses and observers.
func (r Request) CheckNodes(d *metapb.RangeDescriptor, down Absences) error {
	for _, replica := range d.Replicas {
		if n := base.NodeID(replica.NodeId); r.IsMerge() && down[n] != "" {
			return fmt.Errorf("a merge needs all nodes of the shards, but %s %s", n, down[n])
		}
	}
	return r.CheckQuorum(d, down)
}

// CheckQuorum returns an error unless the replicas of the source d that are not absent suffice for the cut.
func (r Request) CheckQuorum(d *metapb.RangeDescriptor, absent Absences) error {
	var rule string
	isNeeded := func(replica *metapb.Replica) bool { return replica.Kind == desc.Copy }
	switch {
	case r.IsMerge(): // majorities of the two sources might have only one node in common
		rule = "a merge needs all copies"
	case r.Automatic: // an absent copy would have to be sent over the network again
		rule = "an automatic split needs all copies"
	case desc.ModeOf(d) == desc.ModeAsync: // a former leader may still have writes to set aside
		rule = "a split with asynchronous replication needs all copies"
	case desc.HasInSyncSet(d):
		rule = "a split needs the whole in-sync set"
		isNeeded = func(replica *metapb.Replica) bool { return desc.Acknowledges(d, replica) }
	case desc.HasQuorum(d, func(n base.NodeID) bool { return absent[n] == "" }):
		return nil
	default:
		rule = "a split needs a majority of the copies"
	}
	var problems []string
	for _, replica := range d.Replicas {
		if n := base.NodeID(replica.NodeId); absent[n] != "" && isNeeded(replica) {
			problems = append(problems, fmt.Sprintf("the copy on %s %s", n, absent[n]))
		}
	}
	if len(problems) == 0 {
		return nil
	}
	return fmt.Errorf("%s, but %s", rule, strings.Join(problems, ", and "))
}

// Preparation is the result of PrepareCut on one node.
type Preparation struct {
	Node        base.NodeID
	Unreachable bool   // the node is down, or has no copy of a source
	Refusal     string // the error of the storage, or that it did not finish in time
}

// Prepared lists the nodes whose storage is ready for a cut.
type Prepared []base.NodeID

// Add records a result. It returns an error if a voter has refused, which cancels the change: after the commit, a
// shard whose copies cannot be cut would stay unavailable.
func (p *Prepared) Add(d *metapb.RangeDescriptor, result Preparation) error {
	switch {
	case result.Unreachable:
	case result.Refusal == "":
		*p = append(*p, result.Node)
	case desc.ReplicaOn(d, result.Node).GetKind() != desc.Observer:
		return fmt.Errorf("the storage on %s cannot prepare the cut: %s", result.Node, result.Refusal)
	}
	return nil
}

// Exclude adds the replicas with data that are not prepared to absent.
func (p Prepared) Exclude(d *metapb.RangeDescriptor, absent Absences) {
	for _, r := range d.Replicas {
		if n := base.NodeID(r.NodeId); r.Kind != desc.Witness && !slices.Contains(p, n) {
			absent[n] = "has not prepared the cut"
		}
	}
}
