package postgres

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"regexp"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/cairndb/cairn/shard"
)

// Following a foreign primary
//
// If shard.Copy.Upstream is set, the copy is an ordinary standby whose leader has no agent. So the copy creates its own
// slot there, and finds out for Cairn whether a promotion is safe. It logs in as agentRole, which the operator has
// created on that primary.

// upstreamSlotPrefix does not match slotPattern, so the agent of another cluster leaves these slots alone.
const upstreamSlotPrefix = "cairn_follower_"

// finalShutdown matches the output of pg_waldump if its last record is the checkpoint of a shutdown.
var finalShutdown = regexp.MustCompile(`lsn: (\S+), prev \S+ desc: CHECKPOINT_SHUTDOWN .*\n$`)

// slot returns the name of the copy's slot on the server that it streams from.
func (l *leaderLink) slot() string {
	if l.copy.Upstream != "" {
		return l.local.upstreamSlot()
	}
	return slotName(l.copy.Replica)
}

// upstreamSlot derives the name from the copy's address, because several clusters may follow one primary.
func (in *instance) upstreamSlot() string {
	return fmt.Sprintf("%s%08x", upstreamSlotPrefix, crc32.ChecksumIEEE([]byte(in.cfg.Listen)))
}

// prepareUpstream checks the foreign primary, and creates the copy's slot there.
func (l *leaderLink) prepareUpstream(ctx context.Context, conn *pgx.Conn) error {
	found, err := queryOne[struct{ Superuser, Standby bool }](ctx, conn,
		"select current_setting('is_superuser')::bool, pg_is_in_recovery()")
	switch {
	case err != nil:
		return err
	case !found.Superuser:
		return errors.New("role cairn lacks an attribute there: ALTER ROLE cairn SUPERUSER")
	case found.Standby:
		return errors.New("it is a standby, and only a primary can be followed")
	}
	if _, err := l.local.machine.installed.matching(ctx, conn); err != nil {
		return err
	}
	if _, err := conn.Exec(ctx, sqlDropSlot+" and wal_status = 'lost'", l.slot()); err != nil {
		return err
	}
	_, err = conn.Exec(ctx, `
		select pg_create_physical_replication_slot($1, true)
		where not exists (select from pg_replication_slots where slot_name = $1)`, l.slot())
	return err
}

const sqlDropSlot = "select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = $1"

// dropUpstreamSlot frees the WAL that a foreign primary keeps for a deleted copy. That primary may be gone for good, so
// a failure is only logged.
func (f *follower) dropUpstreamSlot(ctx context.Context, upstream string) {
	ctx, cancel := context.WithTimeout(ctx, 2*queryTimeout)
	defer cancel()
	conn, err := f.local.dialer.connectPeer(ctx, upstream)
	if err == nil {
		defer conn.Close(ctx)
		err = poll(ctx, func() (bool, error) {
			_, err := conn.Exec(ctx, sqlDropSlot, f.local.upstreamSlot())
			if hasCode(err, objectInUse) { // its WAL sender has yet to exit
				return false, nil
			}
			return true, err
		})
	}
	if err != nil {
		f.local.log.Warn("cannot drop the slot on the foreign primary; drop it by hand",
			"primary", upstream, "slot", f.local.upstreamSlot(), "error", err)
	}
}

// watchUpstream keeps Status.UpstreamRunning and UpstreamShutDown up to date until ctx ends. It reports that the
// primary has stopped only together with the position that the copy had afterwards.
func (s *standby) watchUpstream(ctx context.Context, upstream string) {
	defer s.local.observed.update(func(o *observation) { o.UpstreamRunning, o.shutDownAt = false, 0 })
	var end shard.Position // of the WAL, when it was last read
	var shutDownAt uint64
	for wait(ctx, tick) == nil {
		running := s.local.observed.load().streaming || s.local.dialer.answers(ctx, upstream)
		if running {
			shutDownAt = 0 // if it has started again, an earlier shutdown record proves nothing
		} else if at, ok := s.local.observePosition(ctx); ok && at != end {
			end = at
			if s.local.wal.endsWithShutdown(ctx, at) {
				shutDownAt = at.Offset
			}
		}
		s.local.observed.update(func(o *observation) { o.UpstreamRunning, o.shutDownAt = running, shutDownAt })
		if running && s.local.state.Load().Phase != whole {
			_ = wait(ctx, probeInterval) // a clone may take hours, and each probe is a login
		}
	}
}

// answers reports whether a server accepts or refuses a login. An open port is not enough, since it may be a proxy's.
func (d *dialer) answers(ctx context.Context, endpoint string) bool {
	conn, err := pgconn.Connect(ctx, d.peerConninfo(endpoint, d.password()))
	if err == nil {
		_ = conn.Close(ctx) // only the login was being tested
	}
	_, refused := errors.AsType[*pgconn.PgError](err)
	return err == nil || refused
}

// endsWithShutdown reports whether the last record of the WAL, which ends at the given position, is the checkpoint of a
// primary's shutdown.
func (d walDir) endsWithShutdown(ctx context.Context, end shard.Position) bool {
	const (
		pageBytes  = 8192
		tailBytes  = 256  // more than a checkpoint record and a page header
		maxRecords = "32" // more than fit into the tail
	)
	// Try the last page first. A primary that archives switches to a new segment before the checkpoint, and pg_waldump
	// cannot start in the unused rest of the previous one.
	tail := end.Offset - tailBytes
	for _, start := range []uint64{max(tail, (end.Offset-1)&^(pageBytes-1)), tail} {
		// pg_waldump prints the records, and then fails at the end of the WAL.
		out, _ := d.server.run(ctx, "pg_waldump", "--path", d.server.path("pg_wal"), "--timeline", fmt.Sprint(end.Epoch),
			"--start", formatLSN(start), "--limit", maxRecords)
		if m := finalShutdown.FindStringSubmatch(out); m != nil {
			return parseLSN(m[1]) < end.Offset
		}
	}
	return false
}
