package valkey

import (
	"context"
	"slices"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// The shards of a cluster get equal shares of the writes, so their servers reach a save point in the same second.
// Dozens of children at once can keep a machine from renewing its leases. So the servers have no save points, and the
// agent lets one after the other save. Their append-only files grow alike too, so the same holds for the rewrites. The
// operator can only turn either off; see settings.conflicts.

// rewriteTrigger is the parameter that makes a server start its own rewrites.
const rewriteTrigger = "auto-aof-rewrite-percentage"

// savePoint makes a snapshot due when some time has passed since the previous one, and some keys have changed.
type savePoint struct {
	after   time.Duration
	changes uint64
}

// defaultSavePoints are those of Valkey.
var defaultSavePoints = []savePoint{{time.Hour, 1}, {5 * time.Minute, 100}, {time.Minute, 10_000}}

// saveQueue orders the servers of a machine whose snapshots or rewrites are due. It is safe for concurrent use.
type saveQueue struct {
	places tasks.Guarded[[]savePlace] // only the first may save
}

type savePlace struct {
	shard     shard.ID
	renewedAt time.Time
}

// saveTurn is what a driver knows about the latest snapshot or rewrite that it has started.
type saveTurn struct {
	startedAt time.Time
	isRunning bool
}

// enter gives a server a place, or renews its place, and reports whether that is the first. The place of a server that
// has exited or hangs expires.
func (q *saveQueue) enter(now time.Time, id shard.ID) (isFirst bool) {
	q.places.Update(func(all *[]savePlace) {
		if i := slices.IndexFunc(*all, func(p savePlace) bool { return p.shard == id }); i >= 0 {
			(*all)[i].renewedAt = now
		} else {
			*all = append(*all, savePlace{shard: id, renewedAt: now})
		}
		*all = slices.DeleteFunc(*all, func(p savePlace) bool { return now.Sub(p.renewedAt) > savePlaceLife })
		isFirst = (*all)[0].shard == id
	})
	return isFirst
}

func (q *saveQueue) leave(id shard.ID) {
	q.places.Update(func(all *[]savePlace) {
		*all = slices.DeleteFunc(*all, func(p savePlace) bool { return p.shard == id })
	})
}

// saveInTurn starts a snapshot or a rewrite of a server whose state is i, if one is due and it is that server's turn.
func (d *driver) saveInTurn(ctx context.Context, i info) error {
	queue, now := &d.machine.saves, time.Now()
	if d.turn.isRunning && i.hasChild() {
		queue.enter(now, d.server.Shard)
		return nil
	}
	command := i.dueSave(now, d.turn.startedAt, d.machine.settings.Load())
	if d.turn.isRunning || command == "" { // a server that has just had its turn must queue again
		d.turn.isRunning = false
		queue.leave(d.server.Shard)
		return nil
	}
	if !queue.enter(now, d.server.Shard) {
		return nil
	}
	d.turn = saveTurn{startedAt: now, isRunning: true}
	_, err := d.local.do(ctx, command)
	if isReply(err) { // it has just started another child, or cannot fork, which the next observation reports
		return nil
	}
	return err
}

// dueSave returns the command that the agent must send when it is the server's turn, or "". previous is when it has
// last sent one. A detached server does not save, because a switchover or an election may wait for it.
func (i info) dueSave(now, previous time.Time, s *settings) string {
	if i.hasChild() || !i.isPrimary() && !i.isStreaming() || now.Sub(previous) < saveRetryPause {
		return ""
	}
	size := i.number("aof_current_size")
	hasDoubled := size > s.normal.number("auto-aof-rewrite-min-size") && size >= 2*i.number("aof_base_size")
	mayRewrite := i.hasIdleJournal() && (!i.rewriteFailed() || now.Sub(previous) >= rewriteRetryPause)
	if s.rewritesInTurn && hasDoubled && mayRewrite {
		return "BGREWRITEAOF"
	}
	age := now.Sub(time.Unix(int64(i.number("rdb_last_save_time")), 0))
	isReached := func(p savePoint) bool { return age > p.after && i.number("rdb_changes_since_last_save") >= p.changes }
	if s.savesInTurn && slices.ContainsFunc(defaultSavePoints, isReached) {
		return "BGSAVE"
	}
	return ""
}

func (i info) hasChild() bool {
	return i["rdb_bgsave_in_progress"] == "1" || i["aof_rewrite_in_progress"] == "1"
}
