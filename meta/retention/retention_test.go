package retention

import (
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/internal/base"
)

// TestParse: Parse accepts the values of etcd's two flags, and interprets them like etcd.
func TestParse(t *testing.T) {
	for _, c := range []struct {
		mode, retention string
		want            Policy
		bad             bool
	}{
		{mode: "", retention: ""},
		{mode: "periodic", retention: "0"},
		{mode: "revision", retention: "0"},
		{mode: "", retention: "1", want: Policy{Mode: Periodic, Period: time.Hour}},
		{mode: "periodic", retention: "10h", want: Policy{Mode: Periodic, Period: 10 * time.Hour}},
		{mode: "periodic", retention: "5s", want: Policy{Mode: Periodic, Period: 5 * time.Second}},
		{mode: "periodic", retention: "0s"},
		{mode: "revision", retention: "1000", want: Policy{Mode: Revision, Revisions: 1000}},
		{mode: "revision", retention: "5m", bad: true},
		{mode: "revision", retention: "-1", bad: true},
		{mode: "periodic", retention: "-1", bad: true},
		{mode: "periodic", retention: "-5m", bad: true},
		{mode: "periodic", retention: "1ms", bad: true},
		{mode: "periodic", retention: "9223372036854775807", bad: true},
		{mode: "periodic", retention: "soon", bad: true},
		{mode: "always", retention: "1", bad: true},
	} {
		got, err := Parse(c.mode, c.retention)
		if got != c.want || (err != nil) != c.bad {
			t.Errorf("Parse(%q, %q): got %+v, error %v", c.mode, c.retention, got, err)
		}
	}
}

// node is a single keyspace with one write per step, and its retention.
type node struct {
	t      *testing.T
	keeper *Keeper
	now    base.Instant
	state  Range
}

func newNode(t *testing.T, p Policy) *node {
	k, err := New(p)
	if err != nil {
		t.Fatal(err)
	}
	return &node{t: t, keeper: k, state: Range{ID: 4, Revision: 1, Compacted: -1}}
}

// step performs a step, and the resulting compaction.
func (n *node) step() base.Revision {
	due := n.keeper.Step(n.now, 0, []Range{n.state})
	n.now = n.now.Add(n.keeper.Interval())
	n.state.Revision++
	if len(due) == 0 {
		return 0
	}
	n.state.Compacted = due[0].Revision
	return due[0].Revision
}

// TestLongPeriodIsCompactedHourly: with a period of ten hours, nothing is compacted for ten hours. After that,
// revisions older than ten hours are compacted every hour, as etcd documents.
func TestLongPeriodIsCompactedHourly(t *testing.T) {
	n := newNode(t, Policy{Mode: Periodic, Period: 10 * time.Hour})
	if n.keeper.Interval() != 6*time.Minute {
		t.Fatalf("Interval: got %s", n.keeper.Interval())
	}
	for i := range 100 {
		if rev := n.step(); rev != 0 {
			t.Fatalf("compacted at revision %d after %d steps, want nothing yet", rev, i)
		}
	}
	for hour := range 5 {
		if rev, want := n.step(), base.Revision(1+10*hour); rev != want {
			t.Fatalf("hour %d: compacted at revision %d, want %d", 10+hour, rev, want)
		}
		for i := range 9 {
			if rev := n.step(); rev != 0 {
				t.Fatalf("compacted again at revision %d after %d steps", rev, i+1)
			}
		}
	}
}

// TestFailedCompactionIsRepeated: a failed compaction is repeated at the next step, with the revision that is old
// enough then.
func TestFailedCompactionIsRepeated(t *testing.T) {
	n := newNode(t, Policy{Mode: Periodic, Period: 10 * time.Second})
	for range 10 {
		n.step()
	}
	for i := range 3 {
		due := n.keeper.Step(n.now, 0, []Range{n.state})
		if len(due) != 1 || due[0].Revision != base.Revision(1+i) {
			t.Fatalf("try %d: got %v", i, due)
		}
		n.now = n.now.Add(n.keeper.Interval())
		n.state.Revision++
	}
}

// TestNewReplicaKeepsWholePeriod: a new replica knows no earlier revisions, so it compacts nothing for a whole period.
func TestNewReplicaKeepsWholePeriod(t *testing.T) {
	n := newNode(t, Policy{Mode: Periodic, Period: 10 * time.Second})
	for range 10 {
		n.step()
	}
	n.keeper.Step(n.now, 0, nil) // it has no replica
	for i := range 10 {
		if rev := n.step(); rev != 0 {
			t.Fatalf("compacted at revision %d after %d steps, want nothing yet", rev, i)
		}
	}
	if rev := n.step(); rev == 0 {
		t.Fatal("no compaction after a whole period")
	}
}

// TestIdleRangeIsNotCompacted: a range without writes is not compacted repeatedly.
func TestIdleRangeIsNotCompacted(t *testing.T) {
	n := newNode(t, Policy{Mode: Periodic, Period: 10 * time.Second})
	compactions := 0
	n.state.Revision = 7
	for range 1000 {
		if n.step() > 0 {
			compactions++
		}
		n.state.Revision = 7
	}
	if compactions != 1 {
		t.Fatalf("got %d compactions", compactions)
	}
}

// TestCompactionIntervalAfterIdleTime: an idle sharded range was compacted at its last write, long ago. After a new
// write, the next compaction still waits for its interval.
func TestCompactionIntervalAfterIdleTime(t *testing.T) {
	k, err := New(Policy{Mode: Periodic, Period: 10 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	r := Range{ID: 100, TimestampRevisions: true, Revision: 1_000_000, Compacted: -1}
	at := func(second int) []Decision {
		return k.Step(base.Instant(0).Add(time.Duration(second)*time.Second), int64(second)*1_000_000, []Range{r})
	}
	if due := at(60); len(due) != 1 || due[0].Revision != 1_000_000 {
		t.Fatalf("first compaction: got %v", due)
	}
	r.Compacted, r.Revision = 1_000_000, 51_000_000
	for second := 61; second < 70; second++ {
		if due := at(second); due != nil {
			t.Fatalf("another compaction after %d s: %v", second-60, due)
		}
	}
	if due := at(70); len(due) != 1 || due[0].Revision != 51_000_000 {
		t.Fatalf("after a period: got %v", due)
	}
}

// TestRevisionModeKeepsRevisions: in revision mode, the given number of revisions is kept. Sharded keyspaces are not
// compacted, because their revisions are times.
func TestRevisionModeKeepsRevisions(t *testing.T) {
	n := newNode(t, Policy{Mode: Revision, Revisions: 1000})
	n.state.Revision = 1000
	if rev := n.step(); rev != 0 {
		t.Fatalf("compacted at revision %d", rev)
	}
	n.state.Revision = 5000
	if rev := n.step(); rev != 4000 {
		t.Fatalf("compacted at revision %d", rev)
	}
	n.state.Revision = 5000
	if rev := n.step(); rev != 0 {
		t.Fatalf("compacted again at revision %d", rev)
	}
	if due := n.keeper.Step(n.now, 1e12, []Range{
		{ID: 100, TimestampRevisions: true, Revision: 1e12, Compacted: -1},
	}); due != nil {
		t.Fatalf("sharded keyspace: got %v, want no compaction", due)
	}
}

// TestPeriodicCompactionInvariants: a compaction by time keeps all revisions that were current within the period, never
// goes back, and happens at most once per hour or period, even if there was nothing to compact. Old revisions are
// compacted eventually.
func TestPeriodicCompactionInvariants(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		period := time.Duration(rapid.Int64Range(int64(time.Second), int64(3*time.Hour)).Draw(t, "period"))
		k, err := New(Policy{Mode: Periodic, Period: period})
		if err != nil {
			t.Fatal(err)
		}
		sharded := rapid.Bool().Draw(t, "sharded")
		r := Range{ID: 1, TimestampRevisions: sharded, Revision: 1, Compacted: -1}
		type write struct {
			at  base.Instant
			rev base.Revision
		}
		writes := []write{{0, 1}}
		last := base.Instant(-1)
		now := base.Instant(0)
		step := func() {
			micros := time.Duration(now).Microseconds()
			for _, d := range k.Step(now, micros, []Range{r}) {
				if d.Revision <= r.Compacted || d.Revision > r.Revision {
					t.Fatalf("compaction at revision %d; the range is at %d, compacted at %d",
						d.Revision, r.Revision, r.Compacted)
				}
				current := base.Revision(0) // at the start of the period
				for _, w := range writes {
					if now.Sub(w.at) >= period {
						current = w.rev
					}
				}
				if !sharded && d.Revision > current ||
					sharded && time.Duration(d.Revision)*time.Microsecond > time.Duration(now)-period {
					t.Fatalf("compaction at revision %d, although %d was current within the period",
						d.Revision, current)
				}
				if last >= 0 && now.Sub(last) < min(period, time.Hour)-time.Millisecond {
					t.Fatalf("another compaction after %s", now.Sub(last))
				}
				if rapid.IntRange(0, 9).Draw(t, "refused") > 0 {
					r.Compacted, last = d.Revision, now
				}
			}
			now = now.Add(k.Interval())
		}
		for range rapid.IntRange(1, 200).Draw(t, "looks") {
			if rapid.Bool().Draw(t, "written") {
				r.Revision++
				if sharded {
					r.Revision = max(r.Revision, base.Revision(time.Duration(now).Microseconds()))
				}
				writes = append(writes, write{now, r.Revision})
			}
			for range 1 + max(0, rapid.IntRange(-200, 30).Draw(t, "quiet")) {
				step()
			}
		}
		for range 400 { // enough for one to succeed
			step()
		}
		if r.Compacted != r.Revision && r.Compacted < r.Revision-1 {
			t.Fatalf("range at revision %d is only compacted at %d", r.Revision, r.Compacted)
		}
	})
}

// TestRangeAheadOfTheTimeIsCompacted: if revisions are a year ahead of the clock, their age is taken from samples.
func TestRangeAheadOfTheTimeIsCompacted(t *testing.T) {
	n := newNode(t, Policy{Mode: Periodic, Period: time.Hour})
	first := base.Revision((365 * 24 * time.Hour).Microseconds())
	n.state.TimestampRevisions, n.state.Revision = true, first
	for step := range 2*stepsPerPeriod + 1 {
		want := map[int]base.Revision{stepsPerPeriod: first, 2 * stepsPerPeriod: first + stepsPerPeriod}[step]
		if got := n.step(); got != want {
			t.Errorf("step %d: got a compaction at %d, want %d", step, got, want)
		}
	}
}
