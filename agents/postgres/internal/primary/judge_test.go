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

const testPatience = 5 * time.Second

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
	"async":          func(f *facts) { f.async = true },
	"slow disk":      func(f *facts) { f.diskStalls = true },
	"late lease":     func(f *facts) { f.withoutLease = leaseGrace + f.failoverAfter },
	"no lease":       func(f *facts) { f.withoutLease = leaseGrace + f.failoverAfter + 1 },
	"exited":         func(f *facts) { f.query.exit = errTest },
	"restarted":      func(f *facts) { f.query.restarted = true },
	"no connections": func(f *facts) { f.postmaster.PID = 1 },
	"slow WAL":       func(f *facts) { f.walStall = testPatience - 1 },
	"stalled WAL":    func(f *facts) { f.walStall = testPatience },
	"hung disk":      func(f *facts) { f.disk.waited = testPatience },
	"flushes":        func(f *facts) { f.disk.excused = time.Second },
	"query fails":    func(f *facts) { f.query.err = errTest },
	"queries fail":   func(f *facts) { f.query.err, f.query.unanswered = errTest, time.Hour },
	"timeouts":       timeOut,
	"just refuses":   func(f *facts) { f.logins.refusedFor = f.unresponsiveAfter },
	"refuses":        func(f *facts) { f.logins.refusedFor = local.BusyFactor * f.unresponsiveAfter },
}

func factsWith(names ...string) facts {
	f := facts{failoverAfter: time.Second, unresponsiveAfter: testPatience, logins: loginFacts{warning: "test"}}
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
		"late lease":         keep,
		"no lease":           resign,
		"exited":             resign,
		"restarted":          resign,
		"no connections":     block,
		"slow WAL":           keep,
		"stalled WAL":        block,
		"slow disk":          keep,
		"hung disk":          block,
		"hung disk, flushes": keep,
		"query fails":        keep,
		"queries fail":       warn,
		"timeouts":           block,
		"just refuses":       keep,
		"refuses":            block,
		"refuses, async":     keep,
	} {
		if got := judge(factsWith(strings.Split(names, ", ")...)); got.action != want {
			t.Errorf("%s: got %v, want %s", names, got, want)
		}
	}
}

func TestOnlySynchronousPrimaryHandsOverForFullDisk(t *testing.T) {
	for f, want := range map[facts]bool{
		{unresponsiveAfter: time.Second, fullFor: time.Second}:              false,
		{unresponsiveAfter: time.Second, fullFor: time.Minute}:              true,
		{unresponsiveAfter: time.Second, fullFor: time.Minute, async: true}: false,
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
	if got := judge(f); got.action != block {
		t.Errorf("got %v, want a blockage", got)
	}
}

func TestLockAloneNeverCausesFailover(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		f := drawFacts(t)
		before := judge(f)
		timeOut(&f)
		rapid.SampledFrom([]*timeoutSnapshot{f.query.previous, f.query.snapshot}).Draw(t, "locked").inconclusive = true
		if got := judge(f); got.action == block && (before.action == keep || before.action == warn) {
			t.Fatalf("got %v with the lock, and %v without", got, before)
		}
	})
}

func TestLivingPrimaryWithLeaseNeverResigns(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		f := drawFacts(t)
		f.withoutLease, f.query.exit, f.query.restarted = 0, nil, false
		if got := judge(f); got.action == resign {
			t.Fatalf("got %v, want the primary to keep its role", got)
		}
	})
}

func TestBlockageStaysBusyUntilItEnds(t *testing.T) {
	var b blockage
	for i, step := range []struct {
		from          source
		observations  []string
		blocked, busy bool
	}{
		{fromQueries, []string{"timeouts", "slow disk"}, true, true},
		{fromDisk, []string{"hung disk"}, true, true},
		{fromDisk, nil, true, true},
		{fromQueries, []string{"timeouts"}, true, true},
		{fromQueries, nil, false, false},
		{fromPostmaster, []string{"no connections"}, true, false},
	} {
		b.update(step.from, judge(factsWith(step.observations...)))
		if got := b.present; (got.Text != "") != step.blocked || got.Busy != step.busy {
			t.Errorf("step %d: got %+v, want %+v", i, got, step)
		}
	}
}
