package e2e

import (
	"strings"
	"testing"
	"time"
)

// gRPC's keep-alive would close every connection that is older than the jump, as soon as it is quiet for a moment.
func TestConnectionsOutlastClockThatIsSetBack(t *testing.T) {
	c := startWitnessedAgents(t, 2, "")
	breaks := func() int { return strings.Count(c.cairn("events", "--kind", "health"), "is unreachable") }
	before := breaks()
	for _, m := range c.machines {
		m.SetClock(time.Hour)
	}
	<-time.After(time.Minute)
	for _, m := range c.machines {
		m.SetClock(0)
	}
	<-time.After(time.Minute)
	if after := breaks(); after != before {
		t.Errorf("%d connections broke:\n%s", after-before, c.cairn("events", "--kind", "health"))
	}
}
