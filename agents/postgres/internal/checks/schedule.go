package checks

import (
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
)

// probeSchedule decides when the agent tests the port and the logins of a server. Each test makes the server start a
// process, which is most of what an idle server would do.
//
// A postmaster that has slept in its main loop since the last tests has neither hung nor refused a client, because each
// new connection wakes it. So the tests are due only after it has woken up, or after maxProbePause. The zero value
// makes both tests due.
type probeSchedule struct {
	settled   server.Postmaster // after the last tests
	loginsAt  time.Time         // of the last test of the logins
	loginsDue bool
}

// next reports which tests to run now. If it returns any, the caller must call settle when they have ended.
func (s *probeSchedule) next(now time.Time, p server.Postmaster) (port, logins bool) {
	port = !p.Sleeps || p != s.settled
	// Without the rounding, a late wake-up would postpone the next test of the logins by a whole interval.
	sinceLogins := now.Sub(s.loginsAt).Round(local.ProbeInterval)
	s.loginsDue = s.loginsDue || port || sinceLogins >= maxProbePause
	if !s.loginsDue || sinceLogins < loginProbeInterval {
		return port, false
	}
	s.loginsAt = now
	s.loginsDue = false
	return true, true
}

// settle excuses the wake-ups that the tests have caused.
func (s *probeSchedule) settle(p server.Postmaster) { s.settled = p }
