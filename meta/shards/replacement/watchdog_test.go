package replacement

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
)

func stoppedShard(t *testing.T) (*metapb.RangeDescriptor, *metapb.Operation) {
	d := desctest.InSyncShard("out out out", 6)
	d.Shard.Acks = metapb.ShardAcks_SHARD_ACKS_MAJORITY
	op, err := Start(d, upgrade, nil /* options */, 0)
	if err != nil {
		t.Fatal(err)
	}
	return desc.WithMark(d, &metapb.ReplacementMark{Id: op.Replacement.Id, State: desc.Stopped}), op
}

func TestStoppedShardGoesBackOnlyWithoutOperation(t *testing.T) {
	d, op := stoppedShard(t)
	_, other := stoppedShard(t)
	other.Replacement.Shard++
	const limit, never = watchdogInterval + shortPatience, time.Hour
	for name, c := range map[string]struct {
		lostAt, electedAt time.Duration // when the operation disappears, and when the term changes
		want              time.Duration
	}{
		"slow operation": {never, never, never},
		"lost at once":   {0, never, limit},
		"lost later":     {time.Minute + time.Second, never, time.Minute + limit},
		"new leader":     {0, 10 * time.Second, 10*time.Second + limit},
	} {
		var w Watchdog
		got := time.Duration(0)
		for ; got < never; got += time.Second {
			now, term, ops := base.Instant(0).Add(got), uint64(1), []*metapb.Operation{other}
			if got >= c.electedAt {
				term++
			}
			if got < c.lostAt {
				ops = append(ops, op)
			}
			if w.NeedsCheck(d, term, now) && w.OnChecked(d, ops, now) != nil {
				break
			}
		}
		if got != c.want {
			t.Errorf("%s: the shard goes back after %s, want %s", name, got, c.want)
		}
	}
}

func TestOperationDoesNotSwitchShardThatWentBack(t *testing.T) {
	d, op := stoppedShard(t)
	op.Replacement.Step = Switch
	d = desc.WithMark(d, &metapb.ReplacementMark{Id: op.Replacement.Id, State: desc.Discarded})
	var driver Driver
	for range 2 {
		if cmd := Mark(op.Replacement, d); cmd != nil {
			t.Fatalf("got the command %v, want none", cmd)
		}
		op = driver.Next(op, Facts{Descriptor: d})
	}
	if op.State != metapb.OperationState_OPERATION_STATE_FAILED {
		t.Errorf("got %v, want a failed operation", op)
	}
}
