package main

import (
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

func TestLossNamesReplacementThatRecoveryAbandons(t *testing.T) {
	const none = metapb.ReplacementState_REPLACEMENT_STATE_UNSPECIFIED
	shardIn := func(state metapb.ReplacementState) *metapb.RangeDescriptor {
		d := &metapb.RangeDescriptor{Shard: &metapb.ShardSettings{}}
		if state != none {
			d.Shard.Replacement = &metapb.ReplacementMark{Id: 7, State: state}
		}
		return d
	}
	for _, c := range []struct {
		source, newest metapb.ReplacementState // as the chosen survivor knows it, and the best informed one
		want           bool
	}{
		{none, none, false},
		{desc.Preparing, desc.Preparing, true},
		{desc.Stopped, desc.Stopped, true},
		{none, desc.Stopped, true},
		{desc.Stopped, desc.Switched, false},
		{desc.Discarded, desc.Discarded, false},
	} {
		next, err := desc.Recover(shardIn(c.newest), 1, nil)
		if err != nil {
			t.Fatal(err)
		}
		source := &clusterpb.Replica{Descriptor_: shardIn(c.source), Copy: &clusterpb.Copy{Whole: true}}
		got := describeLoss(&clusterpb.Step{Descriptor_: next, Source: source})
		if strings.Contains(got, "UNDO a restore or upgrade") != c.want {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}
