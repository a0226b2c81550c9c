package membership

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/sysrecords"
)

// noNodeID stands for the id of a node that has not been admitted yet.
const noNodeID = 0

// newcomer is a node that asks to join or announces itself, together with all that a member needs to answer it.
type newcomer struct {
	node        *metapb.NodeRecord
	lineage     *metapb.Lineage // the starts of its store; only their count if the node has sent no lineage
	replaceLost bool
	lostNode    string      // see JoinConfig.LostNode
	member      base.NodeID // the member that decides
	cluster     uint64      // the cluster of that member

	// The reply of the node at the requested address, or the error of the probe. Both are nil if the address was not
	// probed.
	answer   *clusterpb.IdentityResponse
	probeErr error

	unixMicros int64 // wall clock, for the time of state changes
}

// change is the outcome of a decision: the records to write.
type change struct {
	record     *metapb.NodeRecord // the current or the new record
	needsWrite bool               // false if the record is already up to date
	// assignsIdentity is set if the change assigns an id, a name or an address. All such changes are totally ordered.
	assignsIdentity bool
	// former is the record that held the address before, and has to be written too. It is marked as replaced if its
	// store was lost, and otherwise has its address cleared.
	former *metapb.NodeRecord
}

// newNewcomer returns the newcomer that a request describes.
func newNewcomer(node *metapb.NodeRecord, l *metapb.Lineage, member *metapb.StoreIdentity, unixMicros int64) *newcomer {
	if l == nil {
		l = &metapb.Lineage{Count: node.Incarnation}
	}
	return &newcomer{
		node:       node,
		lineage:    l,
		member:     base.NodeID(member.NodeId),
		cluster:    member.ClusterId,
		unixMicros: unixMicros,
	}
}

// mayReturn reports whether the node may run again under its record, because it has neither left nor been replaced.
func mayReturn(n *metapb.NodeRecord) bool { return !liveness.IsFinal(n.State) }

// admit decides whether a node may join, and returns the records to write. It is a pure function.
func admit(t *nodeTable, n *newcomer) (*change, error) {
	// Admit no node until this member has its own record. The new node would not learn this member's key, and could
	// never connect to it.
	if t.byID(uint64(n.member)) == nil {
		return nil, &Joining{Reason: "it has created the cluster, but has no record in it yet"}
	}
	if old := t.byStore(n.node.StoreUuid); old != nil {
		if !bytes.Equal(old.record.PublicKey, n.node.PublicKey) {
			return nil, Refusef(
				"%s has joined with this store, but with another key: start with an empty store directory",
				base.NodeID(old.record.NodeId))
		}
		if err := n.checkReturn(old.record); err != nil {
			return nil, err
		}
		if old.record.Address == n.node.Address {
			return &change{record: old.record}, nil // a retry: the response was lost
		}
		former, err := n.takeAddress(t, old.record.NodeId)
		if err != nil {
			return nil, err
		}
		rec := proto.CloneOf(old.record)
		rec.Address, rec.Locality, rec.Version = n.node.Address, n.node.Locality, n.node.Version
		rec.Attributes, rec.Agents = n.node.Attributes, n.node.Agents
		rec.DiskBytes, rec.Cpus = n.node.DiskBytes, n.node.Cpus
		rec.Generation++
		return &change{record: rec, needsWrite: true, assignsIdentity: true, former: former}, nil
	}
	hasSameKey := func(r versionedRecord) bool { return bytes.Equal(r.record.PublicKey, n.node.PublicKey) }
	if len(n.node.PublicKey) > 0 && slices.ContainsFunc(t.nodes, hasSameKey) {
		return nil, Refusef("another node has this store's key: start with an empty store directory")
	}
	former, err := n.takeAddress(t, noNodeID)
	if err != nil {
		return nil, err
	}
	if n, err = n.withFinalName(t, noNodeID, former); err != nil {
		return nil, err
	}
	rec := n.newRecord(t.nextID(), metapb.NodeState_NODE_STATE_JOINING, fmt.Sprintf("admitted by %s", n.member))
	return &change{record: rec, needsWrite: true, assignsIdentity: true, former: former}, nil
}

// announce decides whether to accept a member's announcement, and returns the records to write. It is a pure function.
func announce(t *nodeTable, n *newcomer) (*change, error) {
	old := t.byID(n.node.NodeId)
	if old == nil {
		return announceFounder(t, n)
	}
	if !bytes.Equal(old.record.StoreUuid, n.node.StoreUuid) {
		return nil, Refusef("%s has another store in this cluster (uuid %x; this one has %x): this store was "+
			"restored from an old copy or belongs to another cluster; start with an empty store directory",
			base.NodeID(n.node.NodeId), old.record.StoreUuid, n.node.StoreUuid)
	}
	if err := n.checkReturn(old.record); err != nil {
		return nil, err
	}
	moved := old.record.Address != n.node.Address
	var former *metapb.NodeRecord
	if moved {
		var err error
		if former, err = n.takeAddress(t, n.node.NodeId); err != nil {
			return nil, err
		}
	}
	n, err := n.withFinalName(t, n.node.NodeId, nil /* retired */)
	if err != nil {
		return nil, err
	}
	// Decisions by others (cordoned, draining, leaving, the epoch) survive the restart.
	rec, err := liveness.Announce(old.record, n.node, announceReason(old.record, n.node), n.unixMicros)
	if err != nil {
		return nil, Refusef("%v", err)
	}
	return &change{
		record:          rec,
		needsWrite:      rec != old.record,
		assignsIdentity: moved || rec.Name != old.record.Name,
		former:          former,
	}, nil
}

// announceReason returns the reason to record for a state change by an announcement.
func announceReason(old, node *metapb.NodeRecord) string {
	what := fmt.Sprintf("announced start %d", node.Incarnation)
	if old.State == metapb.NodeState_NODE_STATE_FAILED {
		what += " after it was declared failed: " + old.Reason
	}
	return what
}

// newRecord returns the first record of a node.
func (n *newcomer) newRecord(id uint64, state metapb.NodeState, reason string) *metapb.NodeRecord {
	node := n.node
	return &metapb.NodeRecord{
		NodeId:          id,
		Name:            node.Name,
		NameChosen:      node.NameChosen,
		StoreUuid:       node.StoreUuid,
		Address:         node.Address,
		Locality:        node.Locality,
		Version:         node.Version,
		Incarnation:     node.Incarnation,
		Attributes:      node.Attributes,
		Agents:          node.Agents,
		DiskBytes:       node.DiskBytes,
		Cpus:            node.Cpus,
		PublicKey:       node.PublicKey,
		SealKey:         node.SealKey,
		Start:           node.Start,
		State:           state,
		Generation:      1,
		Reason:          reason,
		SinceUnixMicros: n.unixMicros,
	}
}

// announceFounder creates the record of the node that bootstrapped the cluster. All other nodes got their record
// together with their id.
func announceFounder(t *nodeTable, n *newcomer) (*change, error) {
	if n.node.NodeId != sysrecords.FounderID {
		return nil, Refusef("%s has no record in this cluster, so its store belongs to another one: "+
			"start with an empty store directory", base.NodeID(n.node.NodeId))
	}
	former, err := n.takeAddress(t, sysrecords.FounderID)
	if err != nil {
		return nil, err
	}
	if n, err = n.withFinalName(t, sysrecords.FounderID, nil /* retired */); err != nil {
		return nil, err
	}
	rec := n.newRecord(sysrecords.FounderID, metapb.NodeState_NODE_STATE_ACTIVE, "created the cluster")
	return &change{record: rec, needsWrite: true, assignsIdentity: true, former: former}, nil
}

// checkReturn returns an error if the node has left or was replaced, or runs on an outdated copy of its store.
func (n *newcomer) checkReturn(rec *metapb.NodeRecord) error {
	if !mayReturn(rec) {
		return RemovedError(rec)
	}
	if err := liveness.CheckStarts(n.lineage, liveness.RecordedStart(rec)); err != nil {
		return OutdatedStoreError(base.NodeID(rec.NodeId), err, "the cluster")
	}
	return nil
}

// OutdatedStoreError returns the refusal for a node that runs on an old copy of its store. missing describes a start of
// the node that the store does not remember, and source names the node or cluster that has recorded that start.
func OutdatedStoreError(node base.NodeID, missing error, source string) error {
	var m *liveness.MissingStart
	if errors.As(missing, &m) && m.Start.DeclaredLost {
		return Refusef(
			"%s was declared lost, and ranges were recovered without it (recorded by %s): its store is outdated; "+
				"start with an empty store directory and {replace-lost}", node, source)
	}
	return Refusef(
		"this store is an older copy of the store of %s: %v (recorded by %s). "+
			"It lacks votes and writes that %[1]s has acknowledged, and must not be used: "+
			"start with the newest copy, or with an empty store directory and {replace-lost}",
		node, missing, source)
}

// RemovedError returns the error for a node that has left or was replaced, and nil for any other record.
func RemovedError(rec *metapb.NodeRecord) error {
	switch rec.State {
	case metapb.NodeState_NODE_STATE_REPLACED:
		return Refusef("this store belonged to %s, which was replaced by a new store at %s and can never return: "+
			"start with an empty store directory", base.NodeID(rec.NodeId), rec.Address)
	case metapb.NodeState_NODE_STATE_LEFT:
		return Refusef("%s was removed from the cluster (%s): start with an empty store directory",
			base.NodeID(rec.NodeId), cmp.Or(rec.Reason, "decommissioned"))
	}
	return nil
}

// takeAddress checks that the node may use its address. It returns the updated record of the node that held the address
// before, or nil. self is the node's own id, or noNodeID.
//
// The probe of the address proves that the former holder is down or elsewhere. An existing member may then take the
// address over, so that nodes can swap addresses. A new store needs --replace-lost, because the holder may just have
// been started with the wrong directory.
func (n *newcomer) takeAddress(t *nodeTable, self uint64) (former *metapb.NodeRecord, err error) {
	address := n.node.Address
	if errors.Is(n.probeErr, errSilent) {
		return nil, status.Errorf(codes.Unavailable, "%s cannot reach the advertised address %s: %v: if this lasts, "+
			"check --advertise and the firewall", n.member, address, n.probeErr)
	}
	if n.probeErr != nil {
		return nil, Refusef("%s cannot reach the advertised address %s: %v: "+
			"use {advertise} with an address that every node can reach", n.member, address, n.probeErr)
	}
	holder := t.byAddress(address)
	if holder != nil && holder.record.NodeId == self {
		holder = nil
	}
	if holder != nil && bytes.Equal(n.answer.StoreUuid, holder.record.StoreUuid) {
		return nil, Refusef("address %s is in use by %s: give each node a unique address ({advertise})",
			address, base.NodeID(holder.record.NodeId))
	}
	if !bytes.Equal(n.answer.StoreUuid, n.node.StoreUuid) {
		return nil, Refusef("another node responds at address %s (store uuid %x): "+
			"give each node a unique address ({advertise})", address, n.answer.StoreUuid)
	}
	if theirs, own := n.answer.StartId, n.node.Start.GetId(); theirs != 0 && own != 0 && theirs != own {
		return nil, Refusef(
			"another process, which runs on a copy of this store, responds at address %s: stop one of the two, and "+
				"move its store directory away", address)
	}
	if id := n.answer.ClusterId; id != 0 && id != n.cluster {
		return nil, Refusef("the store at %s belongs to cluster %x, not to cluster %x: "+
			"start it with an empty store directory", address, id, n.cluster)
	}
	switch {
	case holder == nil:
		return nil, nil
	case self != noNodeID:
		former = proto.CloneOf(holder.record)
		former.Address = "" // until it announces its current address
		former.Generation++
		return former, nil
	case !n.replaceLost:
		return nil, Refusef("%s had address %s with another store (uuid %x): if that store is lost, start "+
			"this node with {replace-lost}, which joins it as a new node and retires %[1]s; otherwise start it "+
			"with its store directory, or with another {advertise}",
			base.NodeID(holder.record.NodeId), address, holder.record.StoreUuid)
	case n.lostNode != "" && !isCalled(holder.record, n.lostNode):
		name := cmp.Or(holder.record.Name, base.NodeID(holder.record.NodeId).String())
		return nil, Refusef("address %s belongs to %s, and not to %s: use another address, or, if %[2]s is lost too, "+
			"first remove it with cairn node rm", address, name, n.lostNode)
	}
	why := fmt.Sprintf("declared lost with --replace-lost; another store has taken over its address %s", address)
	former, err = liveness.Apply(holder.record, liveness.Replaced, why, n.unixMicros)
	if err != nil {
		return nil, Refusef("%v", err)
	}
	return former, nil
}

// isCalled reports whether a text is the name of a node, or its ID, as in "n3" or "3".
func isCalled(n *metapb.NodeRecord, text string) bool {
	id := base.NodeID(n.NodeId).String()
	return text == n.Name || text == id || "n"+text == id
}
