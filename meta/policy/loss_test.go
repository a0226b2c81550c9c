package policy

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
)

func TestMaxLossTakesTimeOrUnlimited(t *testing.T) {
	for value, want := range map[string]time.Duration{"default": 10 * time.Second, "1m": time.Minute, "unlimited": 0} {
		p := &metapb.PolicyRecord{KeyspaceId: 100}
		err := Set(p, "max_loss="+value)
		got, isLimited := MaxLoss(p.Placement)
		if text := maxLossKey().Get(p); err != nil || got != want || isLimited != (want > 0) || text != value {
			t.Errorf("%s: got %s, shown as %s, and the error %v, want %s", value, got, text, err, want)
		}
	}
	for _, value := range []string{"0", "1s", "-5s", "off", "200h"} {
		if err := Set(&metapb.PolicyRecord{KeyspaceId: 100}, "max_loss="+value); err == nil {
			t.Errorf("%s: got no error", value)
		}
	}
}

func TestMaxLossAppliesOnlyToAsynchronousGroups(t *testing.T) {
	p := &metapb.PlacementPolicy{MaxLossMillis: 30_000}
	for _, g := range []*metapb.ShardGroup{
		{}, {Acks: metapb.ShardAcks_SHARD_ACKS_ASYNC}, {Acks: metapb.ShardAcks_SHARD_ACKS_IN_SYNC}, {Dataless: true},
	} {
		if err := CheckGroup(p, g); (err == nil) != (g.Acks == metapb.ShardAcks_SHARD_ACKS_ASYNC) {
			t.Errorf("the group {%v}: got the error %v", g, err)
		}
	}
	if err := checkRoles(&metapb.PolicyRecord{Placement: p}); err == nil {
		t.Error("the cluster's record: got no error")
	}
}
