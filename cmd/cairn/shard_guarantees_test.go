package main

import (
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

func TestGuaranteesAreThoseOfTheWeakestVoter(t *testing.T) {
	const voter, learner = metapb.ReplicaRole_REPLICA_ROLE_VOTER, metapb.ReplicaRole_REPLICA_ROLE_LEARNER
	d := &metapb.RangeDescriptor{Shard: &metapb.ShardSettings{Acks: metapb.ShardAcks_SHARD_ACKS_ASYNC}}
	st := &clusterpb.ShardStatus{Descriptor_: d}
	add := func(role metapb.ReplicaRole, kind metapb.ReplicaKind, g *metapb.ShardGuarantees) {
		id := uint64(len(d.Replicas) + 1)
		d.Replicas = append(d.Replicas, &metapb.Replica{ReplicaId: id, NodeId: id, Role: role, Kind: kind})
		st.Copies = append(st.Copies, &clusterpb.CopyStatus{NodeId: id, Guarantees: g})
	}
	add(voter, desc.Copy, &metapb.ShardGuarantees{Fencing: metapb.ShardFencing_SHARD_FENCING_BUILT_IN})
	add(voter, desc.Copy, &metapb.ShardGuarantees{Fencing: metapb.ShardFencing_SHARD_FENCING_MODULE, Volatile: true})
	add(voter, desc.Copy, nil)
	add(learner, desc.Observer, &metapb.ShardGuarantees{Fencing: metapb.ShardFencing_SHARD_FENCING_WATCHDOG})
	add(voter, desc.Witness, nil)
	if v := toGuaranteesView(st); v.Fencing != "module" || !v.Volatile || !slices.Equal(v.Unreported, []uint64{3}) {
		t.Errorf("got %+v, want a volatile shard with the level module, and no report of node 3", v)
	}
}

func TestReportedGuaranteesAreWordedAsDeclarations(t *testing.T) {
	for _, v := range []*guaranteesView{
		{level: metapb.ShardFencing_SHARD_FENCING_WATCHDOG, mode: desc.ModeAsync, Volatile: true},
		{level: metapb.ShardFencing_SHARD_FENCING_MODULE, mode: desc.ModeAsync, Volatile: true},
		{level: metapb.ShardFencing_SHARD_FENCING_BUILT_IN, mode: desc.ModeSelfElecting},
	} {
		for _, row := range (printer{}).guaranteeRows(v)[2:] {
			if !strings.Contains(row[2], " declares that ") {
				t.Errorf("got the row %q, want a declaration of the database or its agent", row)
			}
		}
	}
}
