package primary

import (
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
)

const testPatience = 25 * time.Second

var errTest = errors.New("test")

// timeOut makes two queries in a row time out on a server whose only session does nothing.
func timeOut(f *facts) {
	idle := func() *timeoutSnapshot {
		return &timeoutSnapshot{processes: []server.Process{{PID: 1, Title: "postgres: a b [local] idle", State: "S"}}}
	}
	f.query = queryFacts{err: errTest, unanswered: time.Minute, snapshot: idle(), previous: idle()}
}

// observations are the ways in which a primary can differ from a healthy one.
var observations = map[string]func(*facts){
	"paused":          func(f *facts) { f.paused = true },
	"async":           func(f *facts) { f.async = true },
	"only voter":      func(f *facts) { f.awaitsDisk = true },
	"late lease":      func(f *facts) { f.withoutLease = leaseGrace + f.failoverAfter },
	"no lease":        func(f *facts) { f.withoutLease = leaseGrace + f.failoverAfter + 1 },
	"exited":          func(f *facts) { f.query.exit = errTest },
	"restarted":       func(f *facts) { f.query.restarted = true },
	"no connections":  func(f *facts) { f.postmasterHung = true },
	"slow WAL":        func(f *facts) { f.walStall = testPatience - 1 },
	"stalled WAL":     func(f *facts) { f.walStall = testPatience },
	"hung disk":       func(f *facts) { f.disk.waited = testPatience },
	"flushes":         func(f *facts) { f.disk.excused = time.Second },
	"query fails":     func(f *facts) { f.query.err = errTest },
	"queries fail":    func(f *facts) { f.query.err, f.query.unanswered = errTest, time.Hour },
	"timeouts":        timeOut,
	"just refuses":    func(f *facts) { f.logins.refusedFor = f.unresponsiveAfter },
	"refuses":         func(f *facts) { f.logins.refusedFor = local.BusyFactor * f.unresponsiveAfter },
	"standbys accept": func(f *facts) { f.logins.standbysTested = true },
	"standbys refuse": func(f *facts) { f.logins.standbysTested, f.logins.standbysErr = true, errTest },
}

func factsWith(names ...string) facts {
	f := facts{failoverAfter: time.Second, unresponsiveAfter: 5 * time.Second, diskPatience: testPatience}
	for _, name := range names {
		observations[name](&f)
	}
	return f
}

func drawFacts(t *rapid.T) facts {
	names := rapid.SampledFrom(slices.Sorted(maps.Keys(observations)))
	return factsWith(rapid.SliceOfN(names, 0, 4).Draw(t, "observations")...)
}

func TestJudge(t *testing.T) {
	for names, want := range map[string]action{
		"late lease":               keep,
		"no lease, paused":         resign,
		"exited, paused":           resign,
		"restarted, paused":        resign,
		"no connections":           resign,
		"no connections, paused":   keep,
		"slow WAL":                 keep,
		"stalled WAL":              resign,
		"stalled WAL, paused":      keep,
		"stalled WAL, only voter":  keep,
		"hung disk":                resign,
		"hung disk, flushes":       keep,
		"hung disk, only voter":    keep,
		"query fails":              keep,
		"queries fail":             warn,
		"timeouts":                 resign,
		"timeouts, paused":         keep,
		"just refuses":             keep,
		"refuses":                  testStandbys,
		"refuses, standbys accept": resign,
		"refuses, standbys refuse": warn,
		"refuses, async":           keep,
		"refuses, paused":          keep,
	} {
		if got := judge(factsWith(strings.Split(names, ", ")...)); got.action != want {
			t.Errorf("%s: got %v, want %s", names, got, want)
		}
	}
}

func TestOnlySynchronousPrimaryHandsOverForFullDisk(t *testing.T) {
	for f, want := range map[facts]bool{
		{spacePatience: time.Second, fullFor: time.Second}:              false,
		{spacePatience: time.Second, fullFor: time.Minute}:              true,
		{spacePatience: time.Second, fullFor: time.Minute, async: true}: false,
	} {
		if got := f.isImpaired(); got != want {
			t.Errorf("%+v: got %t, want %t", f, got, want)
		}
	}
}

func TestProgressExcusesTimeouts(t *testing.T) {
	for name, progress := range map[string]func(*queryFacts){
		"the previous query was answered": func(q *queryFacts) { q.previous = nil },
		"the WAL was written":             func(q *queryFacts) { q.snapshot.walTime = time.Unix(1, 0) },
		"a process runs":                  func(q *queryFacts) { q.snapshot.processes[0].State = "R" },
		"a session has worked":            func(q *queryFacts) { q.snapshot.processes[0].Work++ },
	} {
		f := factsWith("timeouts")
		progress(&f.query)
		if got := judge(f); got.action != warn {
			t.Errorf("%s: got %v, want a warning", name, got)
		}
	}
}

func TestWorkOfCheckpointerExcusesNoTimeout(t *testing.T) {
	f := factsWith("timeouts")
	for i, s := range []*timeoutSnapshot{f.query.previous, f.query.snapshot} {
		s.processes = append(s.processes, server.Process{PID: 2, Title: "postgres: checkpointer", Work: uint64(i)})
	}
	if got := judge(f); got.action != resign {
		t.Errorf("got %v, want a resignation", got)
	}
}

func TestLockAloneNeverCausesFailover(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		f := drawFacts(t)
		before := judge(f)
		timeOut(&f)
		rapid.SampledFrom([]*timeoutSnapshot{f.query.previous, f.query.snapshot}).Draw(t, "locked").inconclusive = true
		if got := judge(f); got.action == resign && before.action != resign {
			t.Fatalf("got %v with the lock, and %v without", got, before)
		}
	})
}

func TestOnlyPauseOrLackOfSuccessorExcusesStalledWAL(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		f := drawFacts(t)
		f.walStall = testPatience + time.Duration(rapid.Uint32().Draw(t, "overdue"))
		if got := judge(f); got.action != resign && !f.paused && !f.awaitsDisk {
			t.Fatalf("got %v, want a resignation", got)
		}
	})
}
