package checks

import (
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
)

// Each character is a second. In the events, c is a connection of a client, and h is a postmaster that is outside its
// main loop. In the results, p is a test of the port, and L is a test of the port and the logins.
func TestProbesFollowActivityOfPostmaster(t *testing.T) {
	quiet := strings.Repeat(".", int(maxProbePause/time.Second)-1)
	for _, c := range []struct{ events, want string }{
		{"." + quiet + "..", "L" + quiet + "L."},
		{".....c....", "L....L...."},
		{".c........", "Lp.L......"},
		{"cccccccc..", "LppLppLp.L"},
		{"....hhhh..", "L...LppLp."},
	} {
		var s probeSchedule
		var got strings.Builder
		p, now := server.Postmaster{PID: 1}, time.Unix(0, 0)
		for _, event := range c.events {
			now = now.Add(time.Second)
			p.Sleeps = event != 'h'
			if event == 'c' {
				p.WakeUps++
			}
			port, logins := s.next(now, p)
			switch {
			case logins:
				got.WriteByte('L')
			case port:
				got.WriteByte('p')
			default:
				got.WriteByte('.')
				continue
			}
			p.WakeUps++
			s.settle(p)
		}
		if got.String() != c.want {
			t.Errorf("%s: got %s, want %s", c.events, got.String(), c.want)
		}
	}
}
