package postgres

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/shard"
)

// Positions
//
// The agent asks the server for its position if it can, and reads the files of the WAL otherwise. A failover must not
// depend on a session: a standby replays the locks that its primary held on the catalogs, and then no login succeeds
// until a promotion releases them.

// walEnd is the end of the WAL of a standby that is disconnected from its primary.
type walEnd struct {
	shard.Position
	replayed   uint64 // the server has replayed at least up to this LSN
	cannotLoad bool   // the server rejects its configuration files
	noSession  error  // why the agent had to read the WAL files; nil if the server answered
}

// Output of PostgreSQL's programs.
var (
	dumpedRange   = regexp.MustCompile(`WAL statistics between \S+ and (\S+):`)
	noRecord      = regexp.MustCompile(`could not find a valid record after`)
	rejectedFiles = regexp.MustCompile(`(syntax error|unrecognized configuration parameter \S+) in file \S+ line \d+`)
)

// finalPosition returns the end of the WAL of a whole copy whose server runs but no longer receives WAL.
func (in *instance) finalPosition(ctx context.Context) (walEnd, error) {
	if in.state.Load().Delayed { // the server knows only the WAL that it has replayed
		return in.wal.receivedEnd(ctx)
	}
	queryCtx, cancel := in.server.withTimeoutOrLockWait(ctx, positionQueryTimeout)
	defer cancel()
	end, err := in.dialer.queryEnd(queryCtx)
	if err == nil || ctx.Err() != nil || errors.Is(err, errNotRunning) {
		return end, err
	}
	end, fileErr := in.wal.readEnd(ctx)
	if fileErr != nil {
		return end, fmt.Errorf("%w, and its WAL cannot be read: %w", err, fileErr)
	}
	end.noSession, end.cannotLoad = err, in.parseConfigFiles(ctx) != nil
	return end, nil
}

// withTimeoutOrLockWait returns a context that ends after a timeout, or when a session of the agent waits for a lock.
func (s server) withTimeoutOrLockWait(
	ctx context.Context, timeout time.Duration,
) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	go func() {
		defer cancel()
		for wait(ctx, tick) == nil && !s.agentWaitsForLock() {
		}
	}()
	return ctx, cancel
}

// queryEnd asks the server for the end of its WAL.
//
// The server reports only the WAL that it has replayed, and the WAL of its current timeline that it has received since
// it started. Local files may contain more. However, the server asks for a stream only after it has replayed all local
// files. So the result of in.position is final once it has reached pg_last_wal_receive_lsn(), or if the server has
// received nothing and is idle, waiting for WAL.
func (d *dialer) queryEnd(ctx context.Context) (end walEnd, err error) {
	conn, err := d.awaitSession(ctx)
	if err != nil {
		return end, err
	}
	defer conn.Close(ctx)
	err = poll(ctx, func() (bool, error) {
		var received *uint64
		var idle bool
		err := conn.QueryRow(ctx, `
			select (pg_last_wal_receive_lsn() - '0/0')::int8, coalesce(pg_last_wal_replay_lsn() - '0/0', 0)::int8,
			       exists (select from pg_stat_activity
			               where backend_type = 'startup' and wait_event = 'RecoveryRetrieveRetryInterval')`,
		).Scan(&received, &end.replayed, &idle)
		if err != nil {
			return false, err
		}
		if received != nil || idle {
			end.Position, err = d.position(ctx)
			if err != nil || received == nil || end.Offset >= *received {
				return true, err
			}
		}
		return false, unblockReplay(ctx, conn)
	})
	if err != nil {
		return end, fmt.Errorf("the server has not replayed its WAL: %w", err)
	}
	end.cannotLoad = checkConfigFiles(ctx, conn) != nil && !conn.IsClosed()
	return end, nil
}

// position returns the timeline that the server replays, and the end of the WAL that it has of that timeline.
func (d *dialer) position(ctx context.Context) (shard.Position, error) {
	conn, err := d.connect(ctx, "replication=true")
	if err != nil {
		return shard.Position{}, err
	}
	defer conn.Close(ctx)
	return identifySystem(ctx, conn)
}

// identifySystem returns the position of the server at the other end of a replication connection.
func identifySystem(ctx context.Context, conn *pgx.Conn) (shard.Position, error) {
	results, err := conn.PgConn().Exec(ctx, "IDENTIFY_SYSTEM").ReadAll()
	if err != nil {
		return shard.Position{}, err
	}
	row := results[0].Rows[0]
	timeline, err := strconv.ParseUint(string(row[1]), 10, 32)
	return shard.Position{Epoch: shard.Epoch(timeline), Offset: parseLSN(string(row[2]))}, err
}

// observePosition updates the position in the status of a whole copy that does not stream. Cairn compares these
// positions before a recovery or a promotion.
func (in *instance) observePosition(ctx context.Context) (at shard.Position, ok bool) {
	if in.state.Load().Phase != whole {
		return at, false
	}
	ctx, cancel := in.server.withTimeoutOrLockWait(ctx, positionQueryTimeout)
	defer cancel()
	at, err := in.dialer.position(ctx)
	if err == nil {
		in.observed.update(func(o *observation) { o.Held.Position = at })
	}
	return at, err == nil
}

// unblockReplay resumes a paused replay, and ends the clients' sessions if replay waits for one of them. A failover
// must not wait for a long query.
func unblockReplay(ctx context.Context, conn *pgx.Conn) error {
	_, err := conn.Exec(ctx, `
		select case when s.wait_event = 'RecoveryPause' then pg_wal_replay_resume() is null
		            else pg_terminate_backend(c.pid) end
		from pg_stat_activity s, pg_stat_activity c
		where s.backend_type = 'startup' and c.backend_type = 'client backend' and
		      (s.wait_event = 'RecoveryPause' or
		       c.application_name <> $1 and
		       (s.wait_event_type in ('Lock', 'BufferPin') or s.wait_event like 'RecoveryConflict%'))`, applicationName)
	return err
}

// readEnd returns the end of the last complete record on the newest timeline that has a complete record. The server
// would stop its replay there, because it completes and syncs each segment before it writes to the next one.
func (d walDir) readEnd(ctx context.Context) (end walEnd, err error) {
	control, err := d.server.controlData(ctx)
	if err != nil {
		return end, err
	}
	end.replayed = max(parseLSN(control["Minimum recovery ending location"]),
		parseLSN(control["Latest checkpoint's REDO location"]))
	last := map[shard.Epoch]string{} // the newest segment of each timeline that is in use
	for _, path := range slices.Backward(d.files(segmentPattern)) {
		start, used, err := readSegmentStart(path)
		if err != nil {
			return end, err
		} else if !used {
			continue
		}
		end.Epoch = start.Epoch
		if last[end.Epoch] == "" {
			last[end.Epoch] = path
		}
		// If the segments read so far contain no complete record, continue with the previous segment.
		end.Offset, err = d.lastRecordEnd(ctx, start, path, last[end.Epoch])
		if err != nil {
			return end, err
		} else if end.Offset != 0 {
			break
		}
	}
	if end.Offset < end.replayed {
		return end, fmt.Errorf("it ends at %s, before %s in pg_control", formatLSN(end.Offset), formatLSN(end.replayed))
	}
	return end, nil
}

// minRecoveryPoint returns the position up to which a standby's files may have the effects of its WAL.
func (d walDir) minRecoveryPoint(ctx context.Context) (at shard.Position, err error) {
	control, err := d.server.controlData(ctx)
	if err == nil {
		at.Offset = parseLSN(control["Minimum recovery ending location"])
		_, err = fmt.Sscan(control["Min recovery ending loc's timeline"], &at.Epoch)
	}
	return at, err
}

// readSegmentStart returns the position at which a WAL segment starts. used is false for a segment that was allocated
// or recycled for later use: its first page does not have the address that its name implies.
func readSegmentStart(path string) (start shard.Position, used bool, err error) {
	f, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) { // a restartpoint has just removed it
		return start, false, nil
	} else if err != nil {
		return start, false, err
	}
	defer f.Close()
	var header struct{ _, Address uint64 } // the start of XLogPageHeaderData
	var high, segment uint64
	info, err := f.Stat()
	if err == nil {
		err = binary.Read(f, binary.NativeEndian, &header)
	}
	if errors.Is(err, io.EOF) { // an empty file
		return start, false, nil
	} else if err != nil {
		return start, false, err
	}
	_, err = fmt.Sscanf(filepath.Base(path), "%8X%8X%8X", &start.Epoch, &high, &segment)
	start.Offset = high<<32 + segment*uint64(info.Size())
	return start, header.Address == start.Offset, err
}

// lastRecordEnd returns the end of the last record of a timeline in a range of segments, or 0 if they have none. The
// first segment of a timeline starts with records of its parent, which do not count.
func (d walDir) lastRecordEnd(ctx context.Context, start shard.Position, first, last string) (uint64, error) {
	if start.Epoch > 1 {
		history, err := os.ReadFile(d.server.path("pg_wal", historyName(start.Epoch)))
		if err != nil {
			return 0, err
		}
		for line := range strings.Lines(string(history)) {
			if f := strings.Fields(line); len(f) >= 2 {
				start.Offset = max(start.Offset, parseLSN(f[1]))
			}
		}
	}
	// pg_waldump prints the statistics, and then fails at the end of the WAL.
	out, err := d.server.run(ctx, "pg_waldump", "--stats", "--start", formatLSN(start.Offset), first, last)
	switch m := dumpedRange.FindStringSubmatch(out); {
	case m != nil:
		return parseLSN(m[1]), nil
	case err == nil:
		return 0, fmt.Errorf("pg_waldump prints no range for %s", first)
	case noRecord.MatchString(stderrOf(err)):
		return 0, nil
	}
	return 0, err
}

// parseConfigFiles finds the same mistakes as checkConfigFiles, but runs the postgres program instead of a query.
func (in *instance) parseConfigFiles(ctx context.Context) error {
	args := append([]string{"-C", "port", "-D", in.server.data}, in.configOption()...)
	_, err := in.server.run(ctx, "postgres", args...)
	if problem := rejectedFiles.FindString(stderrOf(err)); problem != "" {
		return fmt.Errorf("PostgreSQL cannot reload its configuration: %s", problem)
	}
	return nil
}

// leadDelay estimates how long a standby with this WAL needs to become a primary.
func (in *instance) leadDelay(end walEnd) time.Duration {
	backlog := end.Offset - min(end.replayed, end.Offset)
	delay := time.Duration(float64(backlog) / replayRate * float64(time.Second))
	stuck := in.observed.load().stuckAt
	switch {
	case end.cannotLoad:
		return delay + cannotLeadDelay
	case backlog > 0 && stuck == end.replayed, slices.ContainsFunc(in.server.readProcesses(), process.isSuspended):
		return delay + stuckDelay
	case end.noSession != nil:
		return delay + positionQueryTimeout
	}
	return delay
}
