package local

import (
	"slices"
	"testing"
)

// The warning does not depend on whether the primary keeps its role.
func TestStatusWarnsOfRefusedLogins(t *testing.T) {
	for _, all := range []bool{false, true} {
		in := testInstance(t, State{Phase: Whole, Primary: true})
		in.Observed.Update(func(o *Observation) { o.Logins = LoginResult{Warning: "refused", RefusesAll: all} })
		if got := in.Status(); !got.AtRisk || !slices.Contains(got.Warnings, "refused") || (got.Obstacle != "") != all {
			t.Errorf("got %+v, want the warning, a risk, and an obstacle: %t", got, all)
		}
	}
}
