package main

import (
	"fmt"
	"strings"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
)

// roleView is the part that a replica plays. Scripts rely on its JSON: fields may only be added.
type roleView struct {
	Role       string `json:"role"`           // in Raft: a witness is a voter, and an observer is a learner
	Kind       string `json:"kind,omitempty"` // witness or observer; empty for an ordinary copy
	Sync       string `json:"sync,omitempty"` // in sync, joining or out; only if the shard has an in-sync set
	NeverLeads bool   `json:"never_leads,omitempty"`
}

func toRoleView(d *metapb.RangeDescriptor, r *metapb.Replica) roleView {
	v := roleView{Role: enumString("REPLICA_ROLE_", r.Role.String()), NeverLeads: r.NeverLeads}
	switch {
	case r.Kind != desc.Copy:
		v.Kind = enumString("REPLICA_KIND_", r.Kind.String())
	case !desc.HasInSyncSet(d) || d.ShardLeader == nil:
	case r.Sync == desc.InSync:
		v.Sync = "in sync"
	case r.Sync == desc.Joining:
		v.Sync = "joining"
	default:
		v.Sync = "out"
	}
	return v
}

// title returns the role for a column of a table.
func (v roleView) title() string {
	switch {
	case v.Kind == "witness" && v.Role != "voter":
		return v.Role + " witness"
	case v.Kind != "":
		return v.Kind
	case v.NeverLeads:
		return v.Role + ", never leads"
	}
	return v.Role
}

// suffix returns a remark that follows the replica's node in a list, such as "(witness)". A healthy voter has none.
func (v roleView) suffix() string {
	switch {
	case v.Kind != "":
		return "(" + v.Kind + ")"
	case v.Role != "voter":
		return "(" + v.Role + ")"
	case v.Sync == "out" || v.Sync == "joining":
		return "(" + v.Sync + ")"
	}
	return ""
}

// replicaList lists the nodes of a shard's replicas with their roles.
func (p printer) replicaList(d *metapb.RangeDescriptor) string {
	var parts []string
	for _, r := range d.GetReplicas() {
		parts = append(parts, p.nodes.Name(r.NodeId)+toRoleView(d, r).suffix())
	}
	return strings.Join(parts, ",")
}

// roleWarnings returns the ways in which a shard is less safe than its number of voters suggests.
func (p printer) roleWarnings(d *metapb.RangeDescriptor) (warnings []string) {
	if desc.Alone(d) {
		warnings = append(warnings, fmt.Sprintf("only the copy on %s is in sync, so no other copy can take over",
			p.nodes.List(desc.InSyncNodes(d))))
	}
	records, _ := p.nodes.Records() // without them, the zones are unknown
	if witness, zone := policy.MisplacedWitness(d, records); witness != 0 {
		warnings = append(warnings, fmt.Sprintf("the witness on %s shares %s with a copy", p.nodes.Name(witness), zone))
	}
	return warnings
}
