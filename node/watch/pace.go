package watch

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// A response costs a node about the same with one event as with thirty: a sender, gRPC's writer of the connection, a
// system call. So after a step that sent to many streams, the loop pauses for as long as it would take to send each of
// them its events one by one, and sends what is applied meanwhile in one response. With few watches or few writes, that
// is shorter than the shortest pause, and events are sent at once. If events arrive faster than they could be sent one
// by one, each pause gathers more than the one before, up to a limit. Requests of clients and their answers do not wait
// for a pause.

// pace decides when the loop pauses.
type pace struct {
	until base.Instant
}

// next returns, after a step at now, when to step again (0: no timer), and whether applied changes wake the loop
// earlier. unbatched is the number of responses if the events of the step had been sent one by one, and hub is when the
// hub wants to be stepped.
func (p *pace) next(now base.Instant, unbatched int, hub base.Instant) (wake base.Instant, open bool) {
	if d := time.Duration(unbatched) * watchSendCost; d >= watchPauseLeast {
		p.until = max(p.until, now.Add(min(d, watchPauseMost)))
	}
	switch {
	case p.until <= now:
		return hub, true
	case hub == 0 || p.until < hub:
		return p.until, false
	}
	return hub, false
}
