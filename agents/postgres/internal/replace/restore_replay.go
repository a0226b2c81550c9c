package replace

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// The replay of a restore
//
// The staged server always has a recovery target, at which it shuts down. Without one, it would promote itself at the
// end of the archive. The agent reads the outcome from the server's log and from pg_control, because a lock that was
// held at the target may prevent every login.

// Output of a server that replays the archive.
var (
	segmentInTitle   = regexp.MustCompile(` [0-9A-F]{24}$`)
	loggedSegment    = regexp.MustCompile(`restored log file "([0-9A-F]{24})" from archive`)
	loggedLastRecord = regexp.MustCompile(`redo done at (\S+)`)
	loggedLastCommit = regexp.MustCompile(`last completed transaction was at log time (.*)`)
	loggedTablespace = regexp.MustCompile(`WAL redo at (\S+) for Tablespace/CREATE: \d+ "(.*)"`)
)

const (
	loggedTarget     = "shutdown at recovery target"
	loggedArchiveEnd = "recovery ended before configured recovery target was reached"
	loggedConsistent = "consistent recovery state reached"
)

// exitNoRoom is the exit code of spaceGuard. PostgreSQL stops if it is above 125, and the backup tools use only 255.
const exitNoRoom = 254

// stagedParameters keep a staged server away from clients, from the archive and from the memory of the running server.
// They also make its log readable for the agent.
var stagedParameters = map[string]string{
	"listen_addresses": "", "cairn.lease_file": "",
	"archive_mode": "off", "archive_command": "", "archive_cleanup_command": "", "recovery_end_command": "",
	"shared_buffers": "128MB", "huge_pages": "off", "wal_keep_size": "0",
	"logging_collector": "off", "log_destination": "stderr", "log_min_messages": "warning",
	"log_error_verbosity": "default", "lc_messages": "C",
}

// replay brings the staged data to the target, and removes all later WAL. The source sets r.plan.End, and the other
// copies must arrive at the same position.
func (r *restore) replay(ctx context.Context) error {
	target := r.target
	if !r.step.isSource() {
		target = restoreTarget{lsn: r.plan.End.Offset}
	} else if !target.time.IsZero() {
		resolved, err := r.resolveTime(ctx)
		if err != nil {
			return err
		}
		target = resolved
	}
	end, err := r.replayTo(ctx, target)
	if err != nil {
		return err
	}
	history, _ := os.ReadFile(r.staged.Path("pg_wal", wal.HistoryName(r.plan.Timeline))) // timeline 1 has none
	switch fork := wal.ForkLSN(string(history), r.plan.Timeline, end.Epoch); {
	case end.Offset > fork || target.isLatest() && end.Epoch != r.plan.Timeline:
		// If the first segment of a timeline is missing, PostgreSQL silently continues on the parent.
		return gapError(min(fork, end.Offset), fmt.Sprint("timeline ", r.plan.Timeline))
	case end.Offset < target.lsn:
		return shortArchiveError(wal.FormatLSN(end.Offset), target)
	case !r.step.isSource() && end != r.plan.End:
		return fmt.Errorf("the replay has ended at %s on timeline %d, unlike on the first copy: "+
			"all nodes must share one repository", wal.FormatLSN(end.Offset), end.Epoch)
	}
	if err := checkEnd(r.plan, end.Offset); err != nil {
		return err
	}
	r.plan.End = end
	signal := r.staged.Path("recovery.signal")
	if err := errors.Join(wal.Of(r.staged).Cut(end), disk.RemoveFile(signal)); err != nil {
		return err
	}
	if found, err := wal.Of(r.staged).ReadEnd(ctx); err != nil {
		return fmt.Errorf("read the restored WAL: %w", err)
	} else if found.Position != end {
		return fmt.Errorf("the restored WAL ends at %s on timeline %d, but its replay at %s on timeline %d",
			wal.FormatLSN(found.Offset), found.Epoch, wal.FormatLSN(end.Offset), end.Epoch)
	}
	return r.staged.MarkStandby()
}

func gapError(after uint64, before string) error {
	return advisedError{
		fmt.Errorf("the archive has a gap between %s and %s", wal.FormatLSN(after), before),
		"start the nodes that may have the missing WAL, or give up all later commits with --to-lsn " +
			wal.FormatLSN(after),
	}
}

func shortArchiveError(end string, target restoreTarget) error {
	return advisedError{
		fmt.Errorf("the archive ends at %s, before the target %s", end, target),
		"choose an earlier target, or use --latest",
	}
}

// replayTo runs the staged server until pg_control has the exact position of the target. A shutdown is sure to record
// that position only if it makes no restartpoint, so the last run repeats the WAL since the last checkpoint.
func (r *restore) replayTo(ctx context.Context, target restoreTarget) (end shard.Position, _ error) {
	stop := stopAtLSN(cmp.Or(target.lsn, math.MaxUint64), false /* inclusive */)
	if !target.time.IsZero() {
		stop = map[string]string{
			"recovery_target_time":      target.time.UTC().Format("2006-01-02 15:04:05.000000+00"),
			"recovery_target_inclusive": "on",
		}
	}
	// The replay of CREATE TABLESPACE would link to the location that the running server uses, and overwrite its files.
	links := r.staged.Path("pg_tblspc")
	if err := os.Chmod(links, 0o500); err != nil {
		return end, err
	}
	defer os.Chmod(links, 0o700)
	lastSegment, atGap := "", false
	for range maxReplayRuns {
		log, exact, err := r.runToTarget(ctx, stop)
		if err != nil {
			return end, err
		}
		for _, m := range loggedSegment.FindAllStringSubmatch(log, -1) {
			lastSegment = max(lastSegment, m[1])
		}
		lastRecord, created := loggedLastRecord.FindStringSubmatch(log), loggedTablespace.FindStringSubmatch(log)
		switch atArchiveEnd := strings.Contains(log, loggedArchiveEnd) && lastRecord != nil; {
		case strings.Contains(log, fmt.Sprint("from archive: child process exited with exit code ", exitNoRoom)):
			return end, noRoomError(r.staged.Data)
		case strings.Contains(log, loggedTarget):
			end, err = wal.Of(r.staged).MinRecoveryPoint(ctx)
			if err == nil && exact && atGap && (target.lsn == 0 || end.Offset < target.lsn) {
				err = gapError(end.Offset, "segment "+r.plan.NewestSegment)
			}
			if err != nil || exact || end.Offset == target.lsn {
				return end, err
			}
		case atArchiveEnd && r.plan.ContinuesAfter(lastSegment): // the next run finds where the gap starts
			stop, atGap = stopAtLSN(wal.ParseLSN(lastRecord[1]), true /* inclusive */), true
		case atArchiveEnd && !target.time.IsZero():
			where := lastRecord[1]
			if commit := loggedLastCommit.FindStringSubmatch(log); commit != nil {
				where = "the commit of " + commit[1]
			}
			return end, shortArchiveError(where, target)
		case atArchiveEnd:
			stop = stopAtLSN(wal.ParseLSN(lastRecord[1]), true /* inclusive */)
		case created != nil:
			if err := r.allowTablespaces(created[1], created[2]); err != nil {
				return end, err
			}
		default:
			return end, fmt.Errorf("replay the archive: %w", r.staged.ExitError(server.StartFailure))
		}
	}
	return end, fmt.Errorf("the replay has not ended after %d starts: see %s", maxReplayRuns, r.staged.LogFile)
}

func stopAtLSN(lsn uint64, inclusive bool) map[string]string {
	return map[string]string{
		"recovery_target_lsn":       wal.FormatLSN(lsn),
		"recovery_target_inclusive": fmt.Sprint(inclusive),
	}
}

// runToTarget runs the staged server until it exits, and returns its log. exact reports that the server has shut down
// without having made a restartpoint.
func (r *restore) runToTarget(ctx context.Context, stop map[string]string) (log string, exact bool, _ error) {
	const checkpoint = "Latest checkpoint location"
	before, err := r.staged.ControlData(ctx)
	if err != nil {
		return "", false, err
	}
	isFirstRun := disk.Exists(r.staged.Path("backup_label"))
	_, err = disk.WriteFile(r.staged.Path("recovery.signal"), "")
	err = errors.Join(err, disk.RemoveFile(r.staged.Path("standby.signal")),
		conf.AutoConfOf(r.staged).SetTarget(stop))
	if err != nil {
		return "", false, err
	}
	guard, err := r.spaceGuard(r.staged.Data, before["Bytes per WAL segment"])
	if err != nil {
		return "", false, err
	}
	p := map[string]string{
		"hot_standby":              "off",
		"restore_command":          guard + r.origin(r.staged).RestoreCommand(),
		"recovery_target_action":   "shutdown",
		"recovery_target_timeline": fmt.Sprint(r.plan.Timeline),
	}
	// After SIGQUIT, the postmaster ends the replay even within a record, which can copy a whole database.
	sentry, err := newSentry(r.staged.Data, nil /* dirs */, "QUIT")
	if err != nil {
		return "", false, err
	}
	defer sentry.dismiss()
	watched := r.staged
	watched.Wrap = sentry.wrap
	err = r.runStaged(ctx, watched, p, func() error {
		return tasks.Poll(ctx, func() (bool, error) { return !r.staged.Running(), nil })
	})
	if err != nil && !errors.Is(err, server.ErrNotRunning) { // the log has the reason of an early exit
		return "", false, err
	}
	text, logErr := os.ReadFile(r.staged.LogFile)
	after, err := r.staged.ControlData(ctx)
	exact = !isFirstRun && after[checkpoint] == before[checkpoint] &&
		after["Database cluster state"] == "shut down in recovery"
	return string(text), exact, errors.Join(logErr, err, conf.AutoConfOf(r.staged).SetTarget(nil))
}

// spaceGuard returns the beginning of a restore_command, which stops the server in dir before another segment would
// take from the reserve of the disk. restore.watch alone can be too late, because the server does not wait for it.
func (r *restore) spaceGuard(dir, segmentBytes string) (string, error) {
	var volume syscall.Statfs_t
	segment, err := strconv.ParseUint(segmentBytes, 10, 64)
	if err := errors.Join(err, syscall.Statfs(dir, &volume)); err != nil {
		return "", err
	}
	blocks := (r.reserve(volume.Blocks*uint64(volume.Bsize)) + segment) / uint64(volume.Bsize)
	const freeBlocks = "stat -f -c %%a ." // PostgreSQL replaces %% with %
	return fmt.Sprintf(`if [ "$(%s)" -lt %d ]; then exit %d; fi; `, freeBlocks, blocks, exitNoRoom), nil
}

// runStaged starts the staged server with an empty log, calls f, and kills what is left of the server. The server has
// the settings that it will have after the switch, except for stagedParameters and extra.
func (r *restore) runStaged(ctx context.Context, staged server.Server, extra map[string]string, f func() error) error {
	p := r.local.Parameters(local.Role{}, durable.State{})
	maps.Copy(p, stagedParameters)
	maps.Copy(p, extra)
	libraries := r.local.Settings().Load().Parameters["shared_preload_libraries"]
	libraries = r.staged.Programs().WithModule(libraries)
	if libraries != "" { // the version may differ
		p["shared_preload_libraries"] = libraries
	}
	// The configuration file of an adopted server may name the paths of the running server.
	p["data_directory"], p["unix_socket_directories"] = r.staged.Data, r.local.Dir()
	p["hba_file"] = filepath.Join(r.local.Dir(), "staged.hba")
	p["external_pid_file"] = filepath.Join(r.local.Dir(), "staged.pid")
	options := r.local.ConfigOption()
	for _, name := range slices.Sorted(maps.Keys(p)) {
		options = append(options, "--"+name+"="+p[name])
	}
	defer disk.RemoveFile(p["hba_file"])
	err := errors.Join(os.WriteFile(p["hba_file"], []byte("local all all peer\n"), 0o600),
		disk.RemoveFile(r.staged.LogFile))
	if err != nil {
		return err
	}
	if err = staged.Start(ctx, options); err == nil {
		err = f()
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), server.StopTimeout)
	defer cancel()
	return errors.Join(err, r.staged.Kill(ctx))
}

// allowTablespaces lets the replay create tablespaces, if it cannot overwrite any of the present data that way. The
// record at lsn has tried to create the first one.
func (r *restore) allowTablespaces(lsn, location string) error {
	if len(r.local.Server().TablespaceLinks()) > 0 {
		return advisedError{
			fmt.Errorf("the tablespace in %s was created after backup %s, and its replay could overwrite the "+
				"present data", location, r.plan.Backup),
			"restore on other machines, or stop before its creation with --to-lsn " + lsn,
		}
	}
	if version := r.staged.VersionDir(); !slices.Contains(r.staged.TablespaceDirs(), filepath.Join(location, version)) {
		if err := r.local.Dirs().CheckPlace("a tablespace in the WAL", location, version); err != nil {
			return err
		}
	}
	return os.Chmod(r.staged.Path("pg_tblspc"), 0o700)
}

// runAsStandby starts the staged data without the archive, and calls f when it is consistent.
func (r *restore) runAsStandby(ctx context.Context, f func() error) error {
	r.step.report("starting the restored data", 0, 0)
	control, err := r.staged.ControlData(ctx)
	if err != nil {
		return err
	}
	limits := map[string]string{}
	for _, limit := range conf.StandbyLimits {
		limits[limit.Name] = control[limit.Control]
	}
	return r.runStaged(ctx, r.staged, limits, func() error {
		err := tasks.Poll(ctx, func() (bool, error) {
			if !r.staged.Running() {
				return false, fmt.Errorf("start the restored data: %w", r.staged.ExitError(server.StartFailure))
			}
			log, err := os.ReadFile(r.staged.LogFile)
			return strings.Contains(string(log), loggedConsistent), err
		})
		if err != nil {
			return err
		}
		return f()
	})
}

// logIn opens a superuser's session on the staged server.
func (r *restore) logIn(ctx context.Context, database string) (*pgx.Conn, error) {
	err := tasks.Poll(ctx, func() (bool, error) {
		return r.staged.ReadPIDFile().Status == "ready", nil
	})
	if err != nil {
		return nil, err
	}
	// Only a superuser may set log_statement.
	return r.local.Machine().Account.Login(ctx, fmt.Sprintf("host=%s port=%d user=%s dbname=%s log_statement=none",
		session.QuoteOption(r.local.Dir()), r.local.Port(),
		session.QuoteOption(r.local.Machine().Account.Superuser), database))
}
