package rebuild

import (
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local/localtest"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
)

func TestOnlyLostCopyTakesLeadersPositionAsItsFloor(t *testing.T) {
	own, leaders := shard.Position{Epoch: 1, Offset: 10}, shard.Position{Epoch: 2, Offset: 20}
	for st, want := range map[durable.State]shard.Position{
		{Phase: durable.Lost}:                   leaders,
		{Phase: durable.Partial, Floor: own}:    own,
		{Phase: durable.Recovering, Floor: own}: own,
		{Phase: durable.Empty}:                  {},
	} {
		leader := NewLeader(localtest.New(t, st), shard.Copy{})
		leader.Source = wal.Source{Timeline: leaders.Epoch, Flushed: leaders.Offset}
		if _, err := New(leader, nil /* keeper */, &CloneAttempts{}).Freeze(t.Context()); err != nil {
			t.Fatal(err)
		}
		if got, err := leader.local.Held(t.Context()); got.Position != want || err != nil {
			t.Errorf("%s: got %+v and error %v, want %v", st.Summary(), got, err, want)
		}
	}
}
