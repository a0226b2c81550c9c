package desc_test

import (
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

func TestModeSurvivesParsingAndStoring(t *testing.T) {
	for _, name := range desc.ModeNames() {
		mode, err := desc.ParseMode(name)
		if err != nil {
			t.Fatal(err)
		}
		g := &metapb.ShardGroup{}
		desc.SetGroupMode(g, mode)
		settings := &metapb.ShardSettings{Acks: g.Acks, Election: g.Election, Dataless: g.Dataless}
		ofGroup, ofShard := desc.GroupMode(g), desc.ModeOf(&metapb.RangeDescriptor{Shard: settings})
		if ofGroup.String() != name || ofShard.String() != name {
			t.Errorf("got %s for the group and %s for its shard, want %s", ofGroup, ofShard, name)
		}
	}
	if got, err := desc.ParseMode(desc.ModeOf(nil).String()); err == nil {
		t.Errorf("the mode of a range without a shard: got %s, want an error", got)
	}
}

func TestOnlyFieldsOfOneModeAreValid(t *testing.T) {
	for acks := metapb.ShardAcks(1); int(acks) < len(metapb.ShardAcks_name); acks++ {
		for election := metapb.ShardElection(1); int(election) < len(metapb.ShardElection_name); election++ {
			for _, dataless := range []bool{false, true} {
				g := &metapb.ShardGroup{Acks: acks, Election: election, Dataless: dataless}
				canonical := &metapb.ShardGroup{}
				desc.SetGroupMode(canonical, desc.GroupMode(g))
				if err, valid := desc.CheckGroupMode(g), proto.Equal(g, canonical); valid != (err == nil) {
					t.Errorf("%v: got error %v, want valid: %t", g, err, valid)
				}
			}
		}
	}
}
