package watch

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// A response costs a node about the same with one event as with thirty, because most of the cost is in waking the
// sending goroutine and gRPC's writer, and in a system call. So the loop batches events under load. After each step, it
// pauses for as long as it would take to send the step's events in one response each. Events that are applied during
// the pause then share a response.
//
// With few watches or few writes, the pause is below minPause and is skipped, so events are sent at once. If events
// arrive faster than they could be sent individually, each pause is longer than the previous one, up to maxPause.
// Client requests and their responses never wait for a pause.

// pace decides when the loop pauses.
type pace struct {
	until base.Instant
}

// next is called after each step. It returns when to step again, or 0 if no timer is needed, and whether applied
// changes may wake the loop earlier. unbatched is the result of Watches.send, and hubWake is when the hub wants its
// next step.
func (p *pace) next(now base.Instant, unbatched int, hubWake base.Instant) (wake base.Instant, mayWakeEarly bool) {
	if d := time.Duration(unbatched) * watchSendCost; d >= minPause {
		p.until = max(p.until, now.Add(min(d, maxPause)))
	}
	switch {
	case p.until <= now:
		return hubWake, true
	case hubWake == 0 || p.until < hubWake:
		return p.until, false
	}
	return hubWake, false
}
