package valkey

import (
	"context"
	"fmt"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Sparing a primary whose data a replica cannot load
//
// A replica whose full sync fails asks for the next one at once, and each costs the primary a fork and a transfer of
// all its data. The cause is usually permanent: an unknown format, a missing module, a full disk, or an output buffer
// that overflows. So the agent does not connect if it can foresee the failure, and otherwise detaches the server for a
// growing pause.

// checkFormat returns an error if a server with the settings s would refuse the snapshots of a foreign primary. The
// formats of Redis and Valkey have diverged with Redis 7.4. Valkey reports redis_version 7.2.4.
func checkFormat(primary info, s *settings) error {
	var major, minor int
	_, _ = fmt.Sscanf(primary["redis_version"], "%d.%d", &major, &minor) // an unknown version is tried
	if major < 7 || major == 7 && minor < 4 || s.normal.parameters["rdb-version-check"] == "relaxed" {
		return nil
	}
	return fmt.Errorf("this server cannot read the snapshots of Redis %s, only those of Redis 7.2 and earlier",
		primary["redis_version"])
}

// syncAttempts tracks the full syncs of a copy since it has last streamed. It outlasts the server, which exits if it
// cannot load a snapshot.
type syncAttempts struct {
	from     source    // a change of it, or of settings, may have removed the cause
	settings *settings // of the server

	isTrying bool   // the server was last seen attached, without a link
	ended    uint64 // the bytes of all transfers before the present one, at that time
	received uint64 // the bytes of the present transfer, at that time

	failures int // since the last pause
	pauses   tasks.Pacer
	pause    time.Duration // the length of the latest pause; 0 if there was none
}

// observe is called with each state of the server.
//
// Valkey counts no failed syncs, and a server that repeats them seems to be in one sync all the time. But it counts the
// bytes of all transfers, and those of the present one. The difference grows when a transfer is given up.
func (a *syncAttempts) observe(i info) {
	if i.isStreaming() || i.isPrimary() {
		*a = syncAttempts{}
		return
	}
	total, received := i.number("total_net_repl_input_bytes"), i.number("master_sync_read_bytes")
	ended := total - min(total, received)
	if a.isTrying && ended >= a.ended+max(a.received, minSnapshotBytes) {
		a.failures++
	}
	a.isTrying = i["master_port"] != "0"
	a.ended = ended
	a.received = received
}

// onRestart counts the end of a server that was trying to sync as a failure.
func (a *syncAttempts) onRestart() {
	if a.isTrying {
		a.failures++
	}
	a.isTrying = false
}

// mustPause reports whether the server must stay away from a primary now.
func (a *syncAttempts) mustPause(from source, s *settings) bool {
	if a.from != from || a.settings != s {
		*a = syncAttempts{from: from, settings: s}
	}
	if a.failures >= maxSyncFailures {
		a.failures = 0
		a.pause = a.pauses.Extend()
	}
	return a.pauses.IsWaiting()
}

// conditions describes the failures, also during the attempts between two pauses.
func (a *syncAttempts) conditions(logFile string) shard.Conditions {
	if a.pause == 0 {
		return nil
	}
	c := shard.Condition{
		Kind: "full-sync",
		Text: fmt.Sprintf("the full copy from %s keeps failing, so the next attempt starts after %s",
			a.from.address, a.pause),
		Remedy: "look for the cause in " + logFile + ", and in the primary's log",
	}
	if a.pauses.IsWaiting() {
		c.Effect = shard.Unfit
	}
	return shard.Conditions{c}
}

// pauseAfterFailures reports whether the server must stay away from a primary now, and detaches it if so.
func (d *driver) pauseAfterFailures(ctx context.Context, from source) (isPaused bool, _ error) {
	d.attempts.Update(func(a *syncAttempts) { isPaused = a.mustPause(from, d.machine.settings.Load()) })
	isPaused = isPaused || d.follower.unreadable != nil
	if !isPaused || d.follower.seen["master_port"] == "0" {
		return isPaused, nil
	}
	ctx, cancel := context.WithTimeout(ctx, updateTimeout)
	defer cancel()
	return true, d.Detach(ctx)
}
