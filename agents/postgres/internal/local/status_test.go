package local

import (
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"slices"
	"testing"
)

// The warning does not depend on whether the primary keeps its role.
func TestStatusWarnsOfRefusedLogins(t *testing.T) {
	for _, all := range []bool{false, true} {
		in := testInstance(t, durable.State{Phase: durable.Whole, Role: durable.Primary})
		in.Observe(func(o *Observation) { o.Logins = LoginResult{Warning: "refused", RefusesAll: all} })
		if got := in.Status().Health; !got.AtRisk || !slices.Contains(got.Warnings, "refused") ||
			(got.Obstacle != "") != all {
			t.Errorf("got %+v, want the warning, a risk, and an obstacle: %t", got, all)
		}
	}
}
