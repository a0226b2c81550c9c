package support

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// An idle node checks its disk rarely. Its leaders must not lose their leases merely because a request wakes one.
func TestNodeThatBecomesBusyHasTimeToCheckItsDisk(t *testing.T) {
	now := base.Instant(time.Hour)
	r := must[*Requester](t)(NewRequester(Config{Self: 1, Incarnation: 1}, now))
	r.SetLending(true)
	r.OnSynced(now)
	now = now.Add(SupportIdleDuration - time.Millisecond)
	r.SetBusy(now, true)
	if r.OnlyForLoans(now) {
		t.Error("the disk counts as stalled as soon as the node is busy")
	}
	if !r.OnlyForLoans(now.Add(SupportDuration)) {
		t.Error("the disk does not count as stalled, although it has not synced since")
	}
}
