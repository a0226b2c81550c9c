package operation

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
)

func TestScheduledTaskIsRepeatedOnlyWhileThatIsRight(t *testing.T) {
	apply := &metapb.Scheduled{Task: &metapb.Scheduled_Apply{Apply: &metapb.ScheduledApply{}}}
	drill := &metapb.Scheduled{Task: &metapb.Scheduled_Drill{Drill: &metapb.ScheduledDrill{}}}
	for name, c := range map[string]struct {
		task     *metapb.Scheduled
		attempts uint32
		late     time.Duration
		want     Turn
	}{
		"early":                            {drill, 0, -time.Microsecond, Wait},
		"on time":                          {drill, 0, 0, Perform},
		"late":                             {apply, 0, MaxLateness + time.Microsecond, Miss},
		"interrupted":                      {drill, 1, MaxLateness, Perform},
		"interrupted, with a slower clock": {drill, 1, -time.Second, Perform},
		"interrupted late":                 {drill, 1, time.Hour, Miss},
		"an apply, interrupted late":       {apply, 1, time.Hour, Perform},
	} {
		op := &metapb.Operation{Scheduled: &metapb.Scheduled{Task: c.task.Task, Attempts: c.attempts}}
		if got := TurnOf(op, c.late.Microseconds()); got != c.want {
			t.Errorf("%s: got the turn %d, want %d", name, got, c.want)
		}
	}
}

func TestOnlyVoluntaryBatchesAwaitWindow(t *testing.T) {
	for name, c := range map[string]struct {
		rollout *metapb.Rollout
		want    bool
	}{
		"between batches":    {&metapb.Rollout{}, true},
		"within a batch":     {&metapb.Rollout{Phase: metapb.RolloutPhase_ROLLOUT_PHASE_APPLYING}, false},
		"a rollback":         {&metapb.Rollout{Reverting: true}, false},
		"an expired version": {&metapb.Rollout{Reason: "its time to live has ended"}, false},
		"--now":              {&metapb.Rollout{Policy: &metapb.RolloutPolicy{IgnoreWindow: true}}, false},
		"no rollout":         {nil, false},
	} {
		if got := AwaitsWindow(&metapb.Operation{State: running, Rollout: c.rollout}); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}
