package faulttest

import (
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/shard"
)

const second = time.Second

// acked returns a confirmed write of the application that takes no time.
func acked(number int64, at time.Duration) write {
	return write{number: number, began: at, ended: at, confirmed: true}
}

func saw(at time.Duration, from int64, numbers ...int64) read {
	return read{began: at, ended: at, from: from, to: 100, numbers: numbers}
}

func TestMeasure(t *testing.T) {
	writes := []write{acked(1, 1*second), acked(2, 2*second), acked(3, 9*second)}
	plain := write{number: 4, began: 5 * second, ended: 5 * second, machine: "m1"}
	healthy := Result{Writes: 3, Outage: 7 * second, ApplicationOutage: 7 * second}
	lostOne := func(r *Result) { r.Lost, r.LostConfirmed, r.Outage, r.ApplicationOutage = 1, 1, 8*second, 8*second }
	for name, c := range map[string]struct {
		more  []write
		reads []read
		final []int64
		want  func(*Result)
	}{
		"nothing is harmed": {
			reads: []read{saw(3*second, 0, 1, 2)},
			final: []int64{1, 2, 3},
			want:  func(*Result) {},
		},
		"a confirmed write is lost, and does not end the outage": {
			final: []int64{1, 3},
			want:  lostOne,
		},
		"a plain write is lost, and a read without it is not stale": {
			more:  []write{plain},
			reads: []read{saw(6*second, 0, 1, 2)},
			final: []int64{1, 2, 3},
			want:  func(r *Result) { r.Writes, r.Lost = 4, 1 },
		},
		"a write of another client does not help the application": {
			more:  []write{plain},
			final: []int64{1, 2, 3, 4},
			want:  func(r *Result) { r.Writes, r.Outage = 4, 4*second },
		},
		"a read lacks an earlier write": {
			reads: []read{saw(3*second, 0, 1)},
			final: []int64{1, 2, 3},
			want:  func(r *Result) { r.StaleReads = 1 },
		},
		"a read lacks a concurrent write, and one outside its range": {
			reads: []read{{began: 1500 * time.Millisecond, ended: 3 * second, from: 2, to: 100}},
			final: []int64{1, 2, 3},
			want:  func(*Result) {},
		},
		"a read lacks what an earlier read has shown": {
			reads: []read{saw(3*second, 7, 7), saw(4*second, 7)},
			final: []int64{1, 2, 3, 7},
			want:  func(r *Result) { r.StaleReads = 1 },
		},
		"a read shows a write that is discarded": {
			reads: []read{saw(3*second, 7, 7)},
			final: []int64{1, 2, 3},
			want:  func(r *Result) { r.Vanished = 1 },
		},
		"writes never resume": {
			final: []int64{1, 2},
			want:  lostOne,
		},
	} {
		got, want := Result{}, healthy
		c.want(&want)
		h := history{end: 10 * second, writes: slices.Concat(writes, c.more), reads: c.reads}
		newLedger().measure(&got, h, c.final)
		if !reflect.DeepEqual(got, want) {
			t.Errorf("%s:\n got %#v\nwant %#v", name, got, want)
		}
	}
}

func TestLedgerRemembersEarlierFaults(t *testing.T) {
	l := newLedger()
	var first, wiped, quiet, back Result
	l.measure(&first, history{writes: []write{acked(1, 0), acked(2, 0)}}, []int64{1, 2})
	l.measure(&wiped, history{}, nil)
	l.measure(&quiet, history{}, nil)
	l.measure(&back, history{}, []int64{2})
	got := []int{first.Lost, wiped.Lost, wiped.LostConfirmed, quiet.Lost, back.Returned}
	if want := []int{0, 2, 2, 0, 1}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

// Each request takes effect at some moment of its interval, and some writes are not acknowledged.
func TestLinearizableHistoryShowsNoHarm(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var h history
		var set []int64
		for i := range rapid.Int64Range(0, 40).Draw(t, "requests") {
			began := time.Duration(i - rapid.Int64Range(0, 5).Draw(t, "before"))
			ended := time.Duration(i + rapid.Int64Range(0, 5).Draw(t, "after"))
			switch rapid.IntRange(0, 2).Draw(t, "kind") {
			case 0:
				h.writes = append(h.writes, write{number: i, began: began, ended: ended})
				set = append(set, i)
			case 1:
				set = append(set, i)
			default:
				from := rapid.Int64Range(0, i).Draw(t, "from")
				first, _ := slices.BinarySearch(set, from)
				h.reads = append(h.reads, read{began, ended, from, 100, slices.Clone(set[first:])})
			}
		}
		var r Result
		newLedger().measure(&r, h, set)
		if r.Lost+r.StaleReads+r.Vanished+r.Returned != 0 {
			t.Fatalf("got %s, want no harm", r)
		}
	})
}

func TestJudge(t *testing.T) {
	var (
		synchronous = promises{}
		async       = promises{async: true}
		volatile    = promises{async: true, Guarantees: shard.Guarantees{Volatile: true}}
		limited     = promises{async: true, maxLoss: 10 * second}
		watchdog    = promises{Guarantees: shard.Guarantees{Fencing: shard.FencingWatchdog}}
		module      = promises{Guarantees: shard.Guarantees{Fencing: shard.FencingModule}}
		raft        = promises{selfElecting: true}

		single    = impact{single: true, maxOutage: 10 * second}
		closed    = impact{closes: true, deposes: true, maxOutage: 5 * second}
		reported  = Result{Lost: 2, LossReported: true}
		confirmed = Result{Lost: 2, LostConfirmed: 1, LossReported: true}
		none      observation
	)
	for i, c := range []struct {
		promises
		impact
		Result
		observation
		want string // a part of the only violation
	}{
		{synchronous, single, Result{}, none, ""},
		{synchronous, single, reported, none, "want none"},
		{synchronous, impact{}, reported, none, "want none"},
		{synchronous, impact{destroys: true}, confirmed, none, ""},
		{synchronous, impact{destroys: true}, Result{Lost: 1}, none, "no possible-loss event"},
		{synchronous, single, Result{Vanished: 1}, none, "discarded"},
		{async, single, Result{Vanished: 1}, none, ""},
		{async, single, reported, none, ""},
		{async, single, Result{Lost: 1}, none, "no possible-loss event"},
		{async, impact{planned: true}, reported, none, "want none"},
		{async, single, Result{Returned: 1}, none, "have returned"},
		{async, impact{}, confirmed, none, "had confirmed"},
		{volatile, impact{}, confirmed, none, ""},
		{volatile, single, confirmed, none, "had confirmed"},
		{module, impact{agentDown: true}, Result{StaleReads: 1}, none, "stale"},
		{synchronous, impact{agentDown: true}, Result{StaleReads: 1}, none, "stale"},
		{watchdog, impact{agentDown: true}, Result{StaleReads: 1}, none, ""},
		{watchdog, single, Result{StaleReads: 1}, none, "stale"},
		{synchronous, single, Result{ApplicationOutage: 11 * second}, none, "could not write for 11.0 s"},
		{synchronous, impact{}, Result{ApplicationOutage: 11 * second}, none, ""},
		{synchronous, impact{}, Result{Down: "no leader"}, none, "not recovered"},
		{synchronous, impact{destroys: true}, Result{Down: "no leader"}, none, ""},
		{synchronous, impact{destroys: true}, Result{Down: "?"}, observation{servedSince: true}, "not recovered"},
		{synchronous, impact{refuses: true}, Result{}, observation{servedInFault: true}, "not in sync"},
		{synchronous, impact{keepsRole: true}, Result{}, observation{leaderChanged: true}, "without a fault"},
		{limited, impact{outdates: true}, Result{}, observation{othersServed: true}, "more than max_loss"},
		{limited, impact{outdates: true}, Result{LossSpan: 19 * second}, none, "span 19.0 s"},
		{limited, impact{outdates: true}, Result{LossSpan: 12 * second}, none, ""},
		{async, impact{outdates: true}, Result{LossSpan: 19 * second}, observation{othersServed: true}, ""},
		{async, impact{deposes: true}, Result{}, none, "no other machine"},
		{async, impact{deposes: true}, Result{}, observation{othersServed: true}, ""},
		{synchronous, closed, Result{}, none, "no other machine"},
		{synchronous, closed, Result{ApplicationOutage: 6 * second}, observation{othersServed: true}, "for 6.0 s"},
		{raft, closed, Result{ApplicationOutage: 11 * second}, none, ""},
		{raft, closed, reported, none, "want none"},
		{raft, closed, Result{Down: "no leader"}, none, "not recovered"},
		{raft, single, Result{ApplicationOutage: 11 * second}, none, "could not write"},
		{synchronous, single, Result{}, observation{problems: []string{"a crash"}}, "a crash"},
	} {
		got := judge(c.promises, c.impact, c.Result, c.observation)
		if c.want == "" && len(got) > 0 || c.want != "" && (len(got) != 1 || !strings.Contains(got[0], c.want)) {
			t.Errorf("row %d: got %q, want %q", i+1, got, c.want)
		}
	}
}

func TestReport(t *testing.T) {
	got := Report{
		{Fault: "isolate/leader", Outage: second, ApplicationOutage: 3 * second, Lost: 5, LostConfirmed: 1},
		{Fault: "isolate/all", Outage: 4 * second, StaleReads: 2, Violations: []string{"x"}},
		{Fault: "hang-disk/leader", Skipped: "a loop device needs root"},
		{Fault: "delete-data/all", Down: "no leader"},
	}.String()
	const want = `| fault | leader | all |
|---|---|---|
| isolate | 1.0 s (3.0 s), 5 lost (1 confirmed) | 4.0 s, 2 stale, FAILED |
| hang-disk | skipped | |
| delete-data | | needs an operator |

Skipped: a loop device needs root
`
	if got != want {
		t.Errorf("got\n%s\nwant\n%s", got, want)
	}
}
