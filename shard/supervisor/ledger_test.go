package supervisor

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/process"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

func TestLedgerKnowsWhenDataWasRolledBack(t *testing.T) {
	at := func(offset uint64) Observation {
		return Observation{Position: shard.Position{Epoch: 3, Offset: offset}}
	}
	for _, c := range []struct {
		name              string
		volatile, orderly bool
		restarted         Observation
		want              bool
		wantOffset        uint64
	}{
		{"orderly stop", true, true, at(100), false, 100},
		{"crash of a volatile server", true, false, at(100), true, 100},
		{"crash of a server that syncs", false, false, at(100), false, 100},
		{"crash after the last stored position", false, false, at(120), false, 120},
		{"older files after an orderly stop", true, true, at(60), true, 60},
		{"deleted files", false, true, Observation{}, true, 0},
		{"file without a position", true, false, Observation{PositionLost: true}, true, 100},
		{"file with later writes", true, false, Observation{PositionLost: true, Position: at(120).Position}, true, 120},
		{"file without its end", true, false, Observation{PositionLost: true, Position: at(60).Position}, true, 60},
	} {
		var l ledger
		l.follow(shard.Copy{Epoch: 3}, c.volatile)
		l.start(c.volatile)
		l.observe(at(100))
		l.catchUp()
		l.Orderly = c.orderly
		l.start(c.volatile)
		l.observe(c.restarted)
		held, err := l.held()
		if err != nil || held.Async.RolledBack != c.want || held.Position.Offset != c.wantOffset ||
			held.Async.Heard.Offset < 100 {
			t.Errorf("%s: got %+v, %v, want RolledBack %t at offset %d, and offset 100 as heard",
				c.name, held, err, c.want, c.wantOffset)
		}
	}
}

func TestLeaderWithoutPositionOutranksItsFollowersUntilItYields(t *testing.T) {
	promotedAt := shard.Position{Epoch: 3, Offset: 100}
	for name, c := range map[string]struct {
		event     func(*ledger)
		wantEpoch shard.Epoch
	}{
		"crash":                        {func(*ledger) {}, 5},
		"crash after a hand-over":      {(*ledger).yield, 3},
		"crash after it has caught up": {(*ledger).catchUp, 3},
	} {
		l := ledger{Epoch: 5, Exists: true, Reached: promotedAt}
		l.lead(shard.Copy{Epoch: 5, Mode: shard.Mode{Async: true}})
		c.event(&l)
		l.observe(Observation{PositionLost: true})
		if want := (shard.Position{Epoch: c.wantEpoch, Offset: 100}); l.Reached != want {
			t.Errorf("%s: got %v, want %v", name, l.Reached, want)
		}
	}
}

func TestLostCopyDoesNotCountUntilItHasCaughtUp(t *testing.T) {
	for _, volatile := range []bool{false, true} {
		var l ledger
		l.follow(shard.Copy{Epoch: 3, Lost: true}, volatile)
		l.follow(shard.Copy{Epoch: 4}, volatile) // Lost is set only once
		if held, err := l.held(); err == nil && !held.Async.RolledBack {
			t.Errorf("volatile %t: got %+v, want an error or RolledBack", volatile, held)
		}
		l.catchUp()
		if held, err := l.held(); err != nil || held.Async.RolledBack {
			t.Errorf("volatile %t, after catching up: got %+v, %v", volatile, held, err)
		}
	}
}

func TestLedgerKnowsWhenOnlyThisCopyMayHaveWrites(t *testing.T) {
	const afterRecovery = 1<<40 + 2
	for name, c := range map[string]struct {
		event func(*ledger)
		want  bool
	}{
		"fence":               {func(l *ledger) { l.accept(4) }, false},
		"recovery":            {func(l *ledger) { l.accept(afterRecovery) }, true},
		"same leader":         {func(l *ledger) { l.follow(shard.Copy{Epoch: 3}, true) }, false},
		"new leader":          {func(l *ledger) { l.follow(shard.Copy{Epoch: 4}, true) }, true},
		"asynchronous leader": {func(l *ledger) { l.lead(shard.Copy{Epoch: 3, Mode: shard.Mode{Async: true}}) }, true},
		"synchronous leader":  {func(l *ledger) { l.lead(shard.Copy{Epoch: 3}) }, false},
	} {
		l := ledger{Epoch: 3, Exists: true, Reached: shard.Position{Epoch: 3, Offset: 100}}
		c.event(&l)
		if l.Unverified != c.want {
			t.Errorf("%s: got Unverified %t, want %t", name, l.Unverified, c.want)
		}
	}
}

func TestOnlyProcessThatWorksOrWaitsForResourceIsBusy(t *testing.T) {
	for state, want := range map[string]bool{"T": false, "S": false, "D": true, "R": true} {
		w := silenceWatch{copy: &managedCopy{}}
		w.look(view{process: fixedProcess{state: process.State{State: state}}}, tasks.Tick)
		if w.isBusy() != want {
			t.Errorf("state %s: got busy %t, want %t", state, w.isBusy(), want)
		}
	}
}

type fixedProcess struct {
	serverProcess
	state process.State
}

func (p fixedProcess) State() process.State { return p.state }

func TestFollowerCatchesUpUnderLoad(t *testing.T) {
	c := shard.Copy{Replica: 1, Members: []shard.Member{
		{Replica: 1, Endpoint: "a:1", Voter: true},
		{Replica: 2, Endpoint: "b:1", Voter: true},
		{Replica: 3, Endpoint: "c:1", Voter: true},
		{Replica: 4, Endpoint: "d:1"},
	}}
	var p progress
	var got []shard.Follower
	for second := range uint64(10) { // b is one second behind, c five, and d is not connected
		acked := map[string]uint64{"b:1": 900 + 100*second, "c:1": 500 + 100*second}
		o := Observation{Position: shard.Position{Offset: 1000 + 100*second}, Acked: acked, Bytes: 9999}
		got = p.update(time.Unix(int64(second), 0), c, o)
	}
	want := []shard.Follower{
		{Replica: 2, CaughtUp: true, BytesLeft: 100},
		{Replica: 3, BytesLeft: 500},
		{Replica: 4, BytesLeft: 9999},
	}
	for i := range want {
		if got[i] != want[i] {
			t.Errorf("got %+v, want %+v", got[i], want[i])
		}
	}
}

func TestOtherDataDoesNotGetTheLastPosition(t *testing.T) {
	l := ledger{Exists: true, Orderly: true, Reached: shard.Position{Epoch: 4, Offset: 100}}
	l.findOtherData()
	l.observe(Observation{PositionLost: true, Position: shard.Position{Epoch: 4, Offset: 90}})
	if l.hasRecords() || l.Orderly || !l.Unverified {
		t.Errorf("got %+v, want an unverified copy without a position", l)
	}
}

func TestBookmarkLastsOnlyAsLongAsItsPosition(t *testing.T) {
	for name, c := range map[string]struct {
		event func(*ledger)
		want  string
	}{
		"crash":      {func(l *ledger) { l.start(true /* volatile */) }, "here"},
		"estimate":   {func(l *ledger) { l.observe(Observation{PositionLost: true}) }, ""},
		"other data": {(*ledger).findOtherData, ""},
		"older data": {func(l *ledger) { l.findOlderData(shard.Position{Epoch: 4, Offset: 50}) }, ""},
	} {
		l := ledger{Exists: true}
		l.observe(Observation{Position: shard.Position{Epoch: 4, Offset: 100}, Bookmark: "here"})
		c.event(&l)
		if l.Bookmark != c.want {
			t.Errorf("%s: got %q, want %q", name, l.Bookmark, c.want)
		}
	}
}
