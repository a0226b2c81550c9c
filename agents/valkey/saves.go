package valkey

import (
	"context"
	"slices"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// The shards of a cluster get equal shares of the writes, so their servers reach a save point in the same second.
// Dozens of children at once can keep a machine from renewing its leases. So unless the operator has set the parameter
// save, the servers have no save points, and the agent lets one after the other save.

// savePoint makes a snapshot due when some time has passed since the previous one, and some keys have changed.
type savePoint struct {
	after   time.Duration
	changes uint64
}

// defaultSavePoints are those of Valkey.
var defaultSavePoints = []savePoint{{time.Hour, 1}, {5 * time.Minute, 100}, {time.Minute, 10_000}}

// saveQueue orders the servers of a machine whose snapshots are due. It is safe for concurrent use.
type saveQueue struct {
	places tasks.Guarded[[]savePlace] // only the first may save
}

type savePlace struct {
	shard     shard.ID
	renewedAt time.Time
}

// saveTurn is what a driver knows about the latest snapshot that it has started.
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

// saveInTurn starts a snapshot of a server whose state is i, if one is due and no other server precedes it.
func (d *driver) saveInTurn(ctx context.Context, i info) error {
	queue, now := &d.machine.saves, time.Now()
	if d.turn.isRunning && i["rdb_bgsave_in_progress"] == "1" {
		queue.enter(now, d.server.Shard)
		return nil
	}
	mayStart := !d.turn.isRunning && now.Sub(d.turn.startedAt) >= saveRetryPause
	d.turn.isRunning = false
	if !mayStart || !d.machine.settings.Load().savesInTurn || !i.isSaveDue(now) {
		queue.leave(d.server.Shard)
		return nil
	}
	if !queue.enter(now, d.server.Shard) {
		return nil
	}
	d.turn = saveTurn{startedAt: now, isRunning: true}
	_, err := d.local.do(ctx, "BGSAVE")
	if isReply(err) { // it has just started another child, or cannot fork, which the next observation reports
		return nil
	}
	return err
}

// isSaveDue reports whether a server has reached a save point, and can fork. A detached server does not save, because
// a switchover or an election may wait for it.
func (i info) isSaveDue(now time.Time) bool {
	hasChild := i["rdb_bgsave_in_progress"] == "1" || i["aof_rewrite_in_progress"] == "1"
	age := now.Sub(time.Unix(int64(i.number("rdb_last_save_time")), 0))
	isReached := func(p savePoint) bool { return age > p.after && i.number("rdb_changes_since_last_save") >= p.changes }
	return !hasChild && (i.isPrimary() || i.isStreaming()) && slices.ContainsFunc(defaultSavePoints, isReached)
}
