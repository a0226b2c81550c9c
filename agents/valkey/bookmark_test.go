package valkey

import (
	"strings"
	"testing"

	"github.com/cairndb/cairn/shard"
)

func TestOffsetFollowsSizeOfAppendOnlyFile(t *testing.T) {
	for name, c := range map[string]struct {
		increment, size uint64 // of the bookmark, whose offset is 1000
		files           []increment
		want            uint64
	}{
		"no further write":        {2, 500, []increment{{2, 500}}, 1000},
		"further writes":          {2, 500, []increment{{2, 800}}, 1300},
		"lost end":                {2, 500, []increment{{2, 300}}, 800},
		"more lost than counted":  {2, 5000, []increment{{2, 0}}, 0},
		"first writes of a file":  {2, 0, []increment{{2, selectBytes + 40}}, 1040},
		"earlier file":            {2, 500, []increment{{1, 9000}, {2, 540}}, 1040},
		"a rewrite runs":          {2, 500, []increment{{2, 600}, {3, selectBytes + 40}, {4, 0}}, 1140},
		"a rewrite has ended":     {2, 500, []increment{{3, 9000}}, 1000},
		"writes after first copy": {0, 0, []increment{{3, selectBytes + 40}}, 1040},
	} {
		b := bookmark{ID: "five", Offset: 1000, Increment: c.increment, Size: c.size}
		if got := b.offsetIn(c.files); got != c.want {
			t.Errorf("%s: got %d, want %d", name, got, c.want)
		}
	}
}

func TestFollowerGetsBookmarkOnlyIfItsDataLeadsUpToLeaders(t *testing.T) {
	at := func(offset uint64) shard.Position { return shard.Position{Epoch: 3, Offset: offset} }
	three := branch{ID: "three", Epoch: 3}
	five := history{three, {ID: "five", Epoch: 5, Start: 100, After: at(100)}}
	for name, c := range map[string]struct {
		present      bookmark
		keys         string
		at           shard.Position
		theirs       history
		leaderOffset string
		want         bookmark
	}{
		"behind":       {bookmark{"three", 90, 2, 7}, "keys=1", at(90), five, "150", bookmark{"five", 90, 2, 7}},
		"diverged":     {bookmark{"three", 120, 2, 7}, "keys=1", at(120), five, "150", bookmark{}},
		"crashed":      {bookmark{}, "keys=1", at(90), five, "150", bookmark{}},
		"unknown data": {bookmark{}, "keys=1", shard.Position{}, five, "150", bookmark{}},
		"new copy":     {bookmark{}, "", shard.Position{}, five, "150", bookmark{ID: "five", Offset: 150}},
		"new shard":    {bookmark{}, "", shard.Position{}, history{three}, "0", bookmark{ID: "three", Offset: 1}},
	} {
		leader := info{"role": "master", "master_repl_offset": c.leaderOffset}
		if got := bookmarkFor(c.present, info{"db0": c.keys}, c.at, leader, c.theirs); got != c.want {
			t.Errorf("%s: got %+v, want %+v", name, got, c.want)
		}
	}
}

// writeJournal gives a server a base of 10 bytes, and an increment.
func (s *simulated) writeJournal(incrementBytes int) {
	s.write("appendonlydir/appendonly.aof.1.base.rdb", strings.Repeat("x", 10))
	s.write("appendonlydir/appendonly.aof.1.incr.aof", strings.Repeat("x", incrementBytes))
}

func TestLeaderKnowsItsFirstWritesAfterCrash(t *testing.T) {
	promotedAt := shard.Position{Epoch: 3, Offset: 100}
	for name, c := range map[string]struct {
		event func(*simulated)
		want  shard.Position
	}{
		"crash": {func(*simulated) {}, shard.Position{Epoch: 5, Offset: 140}},
		"crash after an older snapshot was loaded": {func(s *simulated) {
			s.do(s.beginFirstRewrite)
			s.loadsJournal(false)
			s.do(func() { s.endRewrite(2) })
			s.write("appendonlydir/appendonly.aof.2.base.rdb", "")
		}, shard.Position{}},
	} {
		t.Run(name, func(t *testing.T) {
			s := newJournaled(t)
			s.must(s.learn(shard.Position{}, branch{ID: "three", Epoch: 3}))
			s.writeJournal(50)
			// The server still counts the 7 bytes that it has cut off.
			s.set("master_replid:three", "repl_backlog_active:1", "db0:keys=1", "master_repl_offset:100",
				"aof_current_size:67")
			s.must(s.Lead(s.Context(), s.copyAt(5), promotedAt))
			s.writeJournal(90)
			c.event(s)
			s.want(s.loadsJournal(false), "the server does not load its append-only file")
			s.set("role:slave", "master_replid:unknown")
			o := s.observe()
			s.want(o.PositionLost && o.Position == c.want, "got %v, want the estimate %v", o.Position, c.want)
		})
	}
}
