package local

import (
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/shard"
)

// The warning does not depend on whether the primary keeps its role.
func TestStatusWarnsOfRefusedLogins(t *testing.T) {
	for _, all := range []bool{false, true} {
		in := testInstance(t, durable.State{Phase: durable.Whole, Role: durable.Primary})
		in.Observe(func(o *Observation) { o.Logins = LoginResult{Warning: "refused", RefusesAll: all} })
		got := in.Status().Conditions.Worst()
		if got.Text != "refused" || (got.Effect == shard.Unfit) != all || got.Risk == all {
			t.Errorf("got %+v, want the warning, as unfit (%t) or else as a risk", got, all)
		}
	}
}
