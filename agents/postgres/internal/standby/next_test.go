package standby

import (
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
)

// The leader's timeline 2 has left timeline 1 at testFork.
const testFork, testEpoch = 0x500, 7

var errTest = errors.New("test")

// world is a standby with the answers to all that next may ask.
type world struct {
	facts
	wal           ownWAL
	needed        recoveryPoint
	leaderHasFrom uint64
	hasRepository bool
	archiveErr    error
}

// newWorld returns a whole, fenced standby that is a little behind its leader.
func newWorld() *world {
	return &world{
		facts: facts{
			state:  durable.State{Phase: durable.Whole, SystemID: 1},
			epoch:  testEpoch,
			leader: wal.Source{SystemID: 1, Timeline: 2, History: "1\t0/500\n"},
		},
		wal:    ownWAL{end: wal.End{Position: shard.Position{Epoch: 1, Offset: 0x400}}, fork: testFork},
		needed: recoveryPoint{at: shard.Position{Epoch: 1, Offset: 0x400}, readable: true},
	}
}

// run returns the actions of one step, and the last of them.
func (w *world) run(t rapid.TB) (all []action, last action) {
	f := w.facts
	f.leaderLacks = map[uint64]bool{}
	for {
		d := next(f)
		if slices.Contains(all, d.action) || d.action == wait && d.err == nil {
			t.Fatalf("got %+v after %q, so the step would not end", d, all)
		}
		all = append(all, d.action)
		switch {
		case d.action == readOwnWAL:
			f.own = &w.wal
		case d.action == readRecoveryPoint:
			f.recoveryPoint = &w.needed
		case d.action == askLeaderForWAL:
			f.leaderLacks[d.lsn] = d.lsn < w.leaderHasFrom
		case d.action == askRepository:
			f.mayFetch = &w.hasRepository
		case d.action == setAside:
			f.isSetAside = true
		case d.action == fetch && w.archiveErr != nil:
			f.fetchErr = w.archiveErr
		default:
			return all, d.action
		}
	}
}

// traits are the ways in which a standby can differ from newWorld.
var traits = map[string]func(*world){
	"new":               func(w *world) { w.state.Phase, w.state.SystemID = durable.Empty, 0 },
	"partial":           func(w *world) { w.state.Phase = durable.Partial },
	"lost":              func(w *world) { w.state.Phase = durable.Lost },
	"recovering":        func(w *world) { w.state.Phase = durable.Recovering },
	"adoptable":         func(w *world) { w.adoptable = true },
	"adopted":           func(w *world) { w.state.Adopted = 1 },
	"foreign leader":    func(w *world) { w.foreign = true },
	"other database":    func(w *world) { w.leader.SystemID = 2 },
	"superseded":        func(w *world) { w.state.Superseded = true },
	"paused":            func(w *world) { w.state.Paused = true },
	"at the fork":       func(w *world) { w.wal.end.Offset = testFork },
	"diverged":          func(w *world) { w.wal.end.Offset, w.replayed = testFork+1, testFork+1 },
	"unreplayed tail":   func(w *world) { w.wal.end.Offset, w.replayed = testFork+1, testFork },
	"later timeline":    func(w *world) { w.wal.end.Epoch = 3 },
	"restarted":         func(w *world) { w.restarted = true },
	"rewound":           func(w *world) { w.state.Rewinds = 1 },
	"WAL not saved":     func(w *world) { w.mustKeep = errTest },
	"rewound too often": func(w *world) { w.state.Rewinds = maxRewinds },
	"rewound elsewhere": func(w *world) { w.state.Rewinds, w.needed.at.Offset = 1, testFork+1 },
	"from backup":       func(w *world) { w.state.Origin = durable.FromBackup },
	"attached":          func(w *world) { w.state.Attached = testEpoch },
	"stuck":             func(w *world) { w.state.Attached, w.stuckFor = testEpoch, time.Hour },
	"idle":              func(w *world) { w.replayIdle = local.StuckAfter },
	"long idle":         func(w *world) { w.replayIdle = time.Hour },
	"outdated target":   func(w *world) { w.wal.newestHistory = 3 },
	"no session":        func(w *world) { w.wal.end.NoSession = errTest },
	"no position":       func(w *world) { w.wal.err = errTest },
	"no pg_control":     func(w *world) { w.needed.readable = false },
	"fork removed":      func(w *world) { w.leaderHasFrom = testFork + 1 },
	"WAL removed":       func(w *world) { w.leaderHasFrom = 2 * testFork },
	"archive":           func(w *world) { w.hasRepository = true },
	"broken archive":    func(w *world) { w.hasRepository, w.archiveErr = true, errTest },
}

func worldWith(names []string) *world {
	w := newWorld()
	for _, name := range names {
		traits[name](w)
	}
	return w
}

func TestNext(t *testing.T) {
	for names, want := range map[string]action{
		"new":                            clone,
		"diverged, WAL not saved":        clone,
		"new, adoptable":                 adopt,
		"partial, adoptable":             clone,
		"new, partial, adoptable":        clone,
		"lost, adoptable":                clone,
		"lost, paused":                   freeze,
		"superseded":                     clone,
		"other database":                 clone,
		"other database, adopted":        refuse,
		"other database, foreign leader": refuse,

		"at the fork":                 stream,
		"no position":                 wait,
		"unreplayed tail":             restart,
		"unreplayed tail, restarted":  rewind,
		"diverged":                    rewind,
		"diverged, rewound":           rewind,
		"diverged, rewound too often": clone,
		"diverged, WAL removed":       clone,
		"diverged, fork removed":      clone,
		"diverged, paused":            wait,
		"diverged, recovering":        stream,
		"diverged, recovering, stuck": rewind,

		"attached, WAL removed":              wait,
		"stuck":                              wait,
		"stuck, idle":                        logIn,
		"stuck, idle, outdated target":       restart,
		"stuck, WAL removed":                 clone,
		"stuck, WAL removed, archive":        fetch,
		"stuck, WAL removed, broken archive": clone,

		"stuck, no position, WAL removed":                       wait,
		"stuck, no position, rewound elsewhere":                 clone,
		"stuck, no position, rewound, WAL removed, archive":     clone,
		"stuck, no position, from backup, WAL removed, archive": fetch,

		// These failures never end in a clone, however long they last. They need an operator.
		"stuck, long idle":                                     restart,
		"stuck, long idle, no session":                         wait,
		"stuck, no position, rewound too often":                wait,
		"stuck, no position, rewound elsewhere, no pg_control": wait,
		"diverged, later timeline":                             wait,
	} {
		if all, got := worldWith(strings.Split(names, ", ")).run(t); got != want {
			t.Errorf("%s: got %q, want %q at the end", names, all, want)
		}
	}
}

func TestCloneOfDivergedCopySavesItsWAL(t *testing.T) {
	for _, reason := range []string{"rewound too often", "WAL removed"} {
		all, last := worldWith([]string{"diverged", reason}).run(t)
		if last != clone || !slices.Contains(all, setAside) {
			t.Errorf("%s: got %q, want %q before the clone", reason, all, setAside)
		}
	}
}

// checkLaw tests a law on standbys that have random traits, and then the given ones.
func checkLaw(t *testing.T, given []string, holds func(w *world, all []action, last action) bool) {
	t.Helper()
	orders := rapid.Permutation(slices.Sorted(maps.Keys(traits)))
	rapid.Check(t, func(t *rapid.T) {
		order := orders.Draw(t, "traits")
		for from := range order {
			for to := from; to <= len(order); to++ {
				names := slices.Concat(order[from:to], given)
				w := worldWith(names)
				if all, last := w.run(t); !holds(w, all, last) {
					t.Fatalf("%q: got %q", names, all)
				}
			}
		}
	})
}

func TestDivergedWholeCopyNeverConnects(t *testing.T) {
	checkLaw(t, nil, func(w *world, _ []action, last action) bool {
		isBehind := w.wal.err == nil && w.wal.end.Epoch == 1 && w.wal.end.Offset <= testFork
		return last != stream || w.state.Phase == durable.Recovering || isBehind
	})
}

func TestSupersededDataIsNeverRewound(t *testing.T) {
	checkLaw(t, []string{"superseded"}, func(_ *world, _ []action, last action) bool {
		return last != rewind && last != stream && last != fetch
	})
}

func TestPausedCopyIsNeverRebuilt(t *testing.T) {
	checkLaw(t, []string{"paused"}, func(_ *world, all []action, last action) bool {
		return last != rewind && last != clone && !slices.Contains(all, fetch)
	})
}

func TestRewindNeedsLeadersWALAndSavesItsOwn(t *testing.T) {
	checkLaw(t, []string{"diverged"}, func(w *world, all []action, last action) bool {
		return last != rewind || slices.Contains(all, setAside) && w.leaderHasFrom <= testFork
	})
}

// That is not true of all repeated failures: see the last rows of TestNext.
func TestFailedRewindsAndFetchesEndInClone(t *testing.T) {
	checkLaw(t, []string{"rewound too often", "broken archive"}, func(_ *world, all []action, last action) bool {
		return last == clone || last != rewind && !slices.Contains(all, setAside) && !slices.Contains(all, fetch)
	})
}
