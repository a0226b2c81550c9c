// Package desc defines the operations on range descriptors: validation, encoding, and the steps by which a descriptor
// may change.
//
// A step is a pure function from a descriptor to its successor, whose generation is higher; Split returns two
// successors. A step adds or removes at most one voter, or swaps one voter through a joint configuration, so the
// quorums of consecutive descriptors always intersect. Check does the reverse: it infers the step between two
// descriptors, and returns the matching Raft configuration change.
//
// Descriptors are shared and immutable: a step returns a copy.
package desc

import (
	"bytes"
	"errors"
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// Short names for the generated enum values.
const (
	voter    = metapb.ReplicaRole_REPLICA_ROLE_VOTER
	learner  = metapb.ReplicaRole_REPLICA_ROLE_LEARNER
	incoming = metapb.ReplicaRole_REPLICA_ROLE_INCOMING
	outgoing = metapb.ReplicaRole_REPLICA_ROLE_OUTGOING
)

// Validate returns all violations of the descriptor's invariants. Validate stored and received descriptors before use;
// a step from a valid descriptor returns a valid one.
func Validate(d *metapb.RangeDescriptor) error {
	if d == nil {
		return errors.New("there is no descriptor")
	}
	var errs []error
	report := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	if d.RangeId == 0 {
		report("the range id is 0")
	}
	if d.KeyspaceId == 0 {
		report("the keyspace id is 0")
	}
	if d.Generation == 0 {
		report("the generation is 0")
	}
	if len(d.End) > 0 && bytes.Compare(d.Start, d.End) >= 0 {
		report("the span [%q, %q) is empty", d.Start, d.End)
	}
	if len(d.Replicas) > base.MaxReplicas {
		report("%d replicas are more than %d", len(d.Replicas), base.MaxReplicas)
	}
	errs = append(errs, validateReplicas(d)...)
	errs = append(errs, validateKinds(d), validateFrozen(d))
	return errors.Join(errs...)
}

func validateReplicas(d *metapb.RangeDescriptor) (errs []error) {
	report := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	count := map[metapb.ReplicaRole]int{}
	nodes := map[uint64]bool{}
	last := uint64(0)
	for _, r := range d.Replicas {
		if r == nil {
			report("a replica is missing")
			continue
		}
		switch r.Role {
		case voter, learner, incoming, outgoing:
			count[r.Role]++
		default:
			report("replica %d has the unknown role %d", r.ReplicaId, r.Role)
		}
		if r.ReplicaId <= last {
			report("replica %d comes after %d", r.ReplicaId, last)
		}
		if r.ReplicaId >= d.NextReplicaId {
			report("replica %d is not below the next replica id %d", r.ReplicaId, d.NextReplicaId)
		}
		if r.NodeId == 0 || nodes[r.NodeId] {
			report("replica %d is on node %d, which is invalid or already has a replica", r.ReplicaId, r.NodeId)
		}
		last, nodes[r.NodeId] = r.ReplicaId, true
	}
	if count[voter]+count[incoming] == 0 {
		report("no replica votes")
	}
	if count[incoming] != count[outgoing] || count[incoming] > 1 {
		report("%d voters come in and %d go out; a joint configuration swaps one", count[incoming], count[outgoing])
	}
	return errs
}

// Encode returns the stored form of a descriptor, in its range and in the index. The encoding is deterministic, so all
// replicas store the same bytes.
func Encode(d *metapb.RangeDescriptor) ([]byte, error) {
	return proto.MarshalOptions{Deterministic: true}.Marshal(d)
}

// Decode is the inverse of Encode. It returns an error for an invalid descriptor.
func Decode(raw []byte) (*metapb.RangeDescriptor, error) {
	d := &metapb.RangeDescriptor{}
	if err := proto.Unmarshal(raw, d); err != nil {
		return nil, err
	}
	if err := Validate(d); err != nil {
		return nil, err
	}
	return d, nil
}

// Equal reports whether a and b are the same descriptor.
func Equal(a, b *metapb.RangeDescriptor) bool { return proto.Equal(a, b) }

// Clone returns a deep copy.
func Clone(d *metapb.RangeDescriptor) *metapb.RangeDescriptor { return proto.CloneOf(d) }

// Generation returns d's generation, or 0 if d is nil. No valid descriptor has generation 0.
func Generation(d *metapb.RangeDescriptor) base.Generation { return base.Generation(d.GetGeneration()) }

// Replica returns the replica with this ID, or nil.
func Replica(d *metapb.RangeDescriptor, id base.ReplicaID) *metapb.Replica {
	for _, r := range d.GetReplicas() {
		if r.ReplicaId == uint64(id) {
			return r
		}
	}
	return nil
}

// ReplicaOn returns the replica on this node, or nil. A node has at most one.
func ReplicaOn(d *metapb.RangeDescriptor, node base.NodeID) *metapb.Replica {
	for _, r := range d.GetReplicas() {
		if r.NodeId == uint64(node) {
			return r
		}
	}
	return nil
}

// Contains reports whether the range contains the key.
func Contains(d *metapb.RangeDescriptor, ks base.KeyspaceID, key []byte) bool {
	return base.KeyspaceID(d.GetKeyspaceId()) == ks && bytes.Compare(d.Start, key) <= 0 && EndAfter(d.End, key)
}

// EndAfter reports whether key is below the exclusive end of a span. An empty end is the end of the keyspace.
func EndAfter(end, key []byte) bool { return len(end) == 0 || bytes.Compare(key, end) < 0 }

// Overlap reports whether a and b share a key.
func Overlap(a, b *metapb.RangeDescriptor) bool {
	return a.GetKeyspaceId() == b.GetKeyspaceId() && EndAfter(a.GetEnd(), b.GetStart()) &&
		EndAfter(b.GetEnd(), a.GetStart())
}

// SameSpan reports whether a and b cover the same keys.
func SameSpan(a, b *metapb.RangeDescriptor) bool {
	return a.GetKeyspaceId() == b.GetKeyspaceId() && bytes.Equal(a.GetStart(), b.GetStart()) &&
		bytes.Equal(a.GetEnd(), b.GetEnd())
}

// Joint reports whether the configuration is joint. It must be left before any other step.
func Joint(d *metapb.RangeDescriptor) bool {
	for _, r := range d.GetReplicas() {
		if r.Role == incoming || r.Role == outgoing {
			return true
		}
	}
	return false
}

// Votes reports whether a role votes in the new and in the old half of a joint configuration. The results are equal if
// the configuration is not joint.
func Votes(role metapb.ReplicaRole) (inNew, inOld bool) {
	return role == voter || role == incoming, role == voter || role == outgoing
}

// Format returns a descriptor on one line: "r4 default [a, b) gen 3: 1@n1 2@n2(incoming) next 5".
func Format(d *metapb.RangeDescriptor) string {
	if d == nil {
		return "no descriptor"
	}
	var b strings.Builder
	fmt.Fprintf(&b, "%s %s [%s, %s) gen %d:", base.RangeID(d.RangeId), base.KeyspaceID(d.KeyspaceId),
		formatBound(d.Start, "-∞"), formatBound(d.End, "+∞"), d.Generation)
	for _, r := range d.Replicas {
		fmt.Fprintf(&b, " %d@%s", r.GetReplicaId(), base.NodeID(r.GetNodeId()))
		if words := traits(d, r); len(words) > 0 {
			fmt.Fprintf(&b, "(%s)", strings.Join(words, ","))
		}
	}
	fmt.Fprintf(&b, " next %d", d.NextReplicaId)
	if f := d.Frozen; f != nil {
		fmt.Fprintf(&b, " frozen for %s gen %d at %s",
			base.RangeID(f.IntoRangeId), f.IntoGeneration, formatBound(f.IntoStart, "-∞"))
	}
	if Partitioned(d) {
		fmt.Fprintf(&b, " shard %d", d.Shard.Id)
	}
	if d.Shard.GetUnsettled() {
		b.WriteString(" (unsettled)")
	}
	if l := d.ShardLeader; l != nil {
		fmt.Fprintf(&b, " led by %d at epoch %d", l.ReplicaId, l.Epoch)
		if l.Closed {
			b.WriteString(" (closed)")
		}
	}
	if p := d.Shard.GetFloor().GetPosition(); p != nil {
		fmt.Fprintf(&b, " floor %d:%d", p.Epoch, p.Offset)
	}
	if Converted(d) {
		b.WriteString(" conversion " + strings.ToLower(strings.TrimPrefix(d.Conversion.String(), "CONVERSION_")))
	}
	if d.Absorbing != 0 {
		fmt.Fprintf(&b, " subsuming %s", base.RangeID(d.Absorbing))
	}
	return b.String()
}

// RoleName returns the role in lower case, without the enum prefix.
func RoleName(role metapb.ReplicaRole) string {
	return strings.ToLower(strings.TrimPrefix(role.String(), "REPLICA_ROLE_"))
}

func formatBound(key []byte, empty string) string {
	if len(key) == 0 {
		return empty
	}
	quoted := fmt.Sprintf("%q", key)
	return quoted[1 : len(quoted)-1]
}
