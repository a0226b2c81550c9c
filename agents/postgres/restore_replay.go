package postgres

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

	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard"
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
	}
	end, err := r.replayTo(ctx, target)
	if err != nil {
		return err
	}
	history, _ := os.ReadFile(r.staged.path("pg_wal", historyName(r.plan.Timeline))) // timeline 1 has none
	switch fork := forkLSN(string(history), r.plan.Timeline, end.Epoch); {
	case end.Offset > fork || target.isLatest() && end.Epoch != r.plan.Timeline:
		// If the first segment of a timeline is missing, PostgreSQL silently continues on the parent.
		return gapError(min(fork, end.Offset), fmt.Sprint("timeline ", r.plan.Timeline))
	case end.Offset < target.lsn:
		return fmt.Errorf("the archive ends at %s, before the target %s: choose an earlier target, or use --latest",
			formatLSN(end.Offset), target)
	case !r.step.isSource() && end != r.plan.End:
		return fmt.Errorf("the replay has ended at %s on timeline %d, unlike on the first copy: "+
			"all nodes must share one repository", formatLSN(end.Offset), end.Epoch)
	}
	if err := checkEnd(r.plan, end.Offset); err != nil {
		return err
	}
	r.plan.End = end
	if err := errors.Join(walOf(r.staged).cut(end), os.Remove(r.staged.path("recovery.signal"))); err != nil {
		return err
	}
	if found, err := walOf(r.staged).readEnd(ctx); err != nil {
		return fmt.Errorf("read the restored WAL: %w", err)
	} else if found.Position != end {
		return fmt.Errorf("the restored WAL ends at %s on timeline %d, but its replay at %s on timeline %d",
			formatLSN(found.Offset), found.Epoch, formatLSN(end.Offset), end.Epoch)
	}
	return r.staged.markStandby()
}

func gapError(after uint64, before string) error {
	return fmt.Errorf("the archive has a gap between %s and %s: start the nodes that may have the missing WAL, "+
		"or give up all later commits with --to-lsn %[1]s", formatLSN(after), before)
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
	links := r.staged.path("pg_tblspc")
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
			return end, noRoomError(r.staged.data)
		case strings.Contains(log, loggedTarget):
			end, err = walOf(r.staged).minRecoveryPoint(ctx)
			if err == nil && exact && atGap && (target.lsn == 0 || end.Offset < target.lsn) {
				err = gapError(end.Offset, "segment "+r.plan.NewestSegment)
			}
			if err != nil || exact || end.Offset == target.lsn {
				return end, err
			}
		case atArchiveEnd && r.plan.continuesAfter(lastSegment): // the next run finds where the gap starts
			stop, atGap = stopAtLSN(parseLSN(lastRecord[1]), true /* inclusive */), true
		case atArchiveEnd && !target.time.IsZero():
			where := lastRecord[1]
			if commit := loggedLastCommit.FindStringSubmatch(log); commit != nil {
				where = "the commit of " + commit[1]
			}
			return end, fmt.Errorf("the archive ends at %s, before the target %s: "+
				"choose an earlier target, or use --latest", where, target)
		case atArchiveEnd:
			stop = stopAtLSN(parseLSN(lastRecord[1]), true /* inclusive */)
		case created != nil:
			if err := r.allowTablespaces(created[1], created[2]); err != nil {
				return end, err
			}
		default:
			return end, fmt.Errorf("replay the archive: %w", r.staged.exitError(startFailure))
		}
	}
	return end, fmt.Errorf("the replay has not ended after %d starts: see %s", maxReplayRuns, r.staged.log)
}

func stopAtLSN(lsn uint64, inclusive bool) map[string]string {
	return map[string]string{"recovery_target_lsn": formatLSN(lsn), "recovery_target_inclusive": fmt.Sprint(inclusive)}
}

// runToTarget runs the staged server until it exits, and returns its log. exact reports that the server has shut down
// without having made a restartpoint.
func (r *restore) runToTarget(ctx context.Context, stop map[string]string) (log string, exact bool, _ error) {
	const checkpoint = "Latest checkpoint location"
	before, err := r.staged.controlData(ctx)
	if err != nil {
		return "", false, err
	}
	isFirstRun := exists(r.staged.path("backup_label"))
	_, err = writeFile(r.staged.path("recovery.signal"), "")
	if err := errors.Join(err, os.RemoveAll(r.staged.path("standby.signal")), autoConfOf(r.staged).setTarget(stop)); err != nil {
		return "", false, err
	}
	guard, err := spaceGuard(r.staged.data, before["Bytes per WAL segment"])
	if err != nil {
		return "", false, err
	}
	p := map[string]string{
		"hot_standby":              "off",
		"restore_command":          guard + r.origin(r.staged).RestoreCommand(),
		"recovery_target_action":   "shutdown",
		"recovery_target_timeline": fmt.Sprint(r.plan.Timeline),
	}
	err = r.runStaged(ctx, p, func() error {
		return poll(ctx, func() (bool, error) { return !r.staged.running(), nil })
	})
	if err != nil && !errors.Is(err, errNotRunning) { // the log has the reason of an early exit
		return "", false, err
	}
	text, logErr := os.ReadFile(r.staged.log)
	after, err := r.staged.controlData(ctx)
	exact = !isFirstRun && after[checkpoint] == before[checkpoint] &&
		after["Database cluster state"] == "shut down in recovery"
	return string(text), exact, errors.Join(logErr, err, autoConfOf(r.staged).setTarget(nil))
}

// spaceGuard returns the beginning of a restore_command, which stops the server in dir before another segment would
// take from the reserve of the disk. restore.watch alone can be too late, because the server does not wait for it.
func spaceGuard(dir, segmentBytes string) (string, error) {
	var disk syscall.Statfs_t
	segment, err := strconv.ParseUint(segmentBytes, 10, 64)
	if err := errors.Join(err, syscall.Statfs(dir, &disk)); err != nil {
		return "", err
	}
	blocks := (diskReserve(disk.Blocks*uint64(disk.Bsize)) + segment) / uint64(disk.Bsize)
	const freeBlocks = "stat -f -c %%a ." // PostgreSQL replaces %% with %
	return fmt.Sprintf(`if [ "$(%s)" -lt %d ]; then exit %d; fi; `, freeBlocks, blocks, exitNoRoom), nil
}

// setTarget replaces the recovery target in postgresql.auto.conf, or removes it if stop is nil. PostgreSQL refuses any
// target that it reads after the real one, even an empty one such as Patroni leaves in postgresql.conf. So the target
// must be in the last file, and cannot be on the command line.
func (a autoConf) setTarget(stop map[string]string) error {
	old, err := a.read()
	if err != nil {
		return err
	}
	others, _ := stripParameters(old, map[string]string{
		"recovery_target": "", "recovery_target_inclusive": "", "recovery_target_lsn": "",
		"recovery_target_name": "", "recovery_target_time": "", "recovery_target_xid": "",
	})
	_, err = writeFile(a.server.path(autoFile), others+formatParameters(stop))
	return err
}

// runStaged starts the staged server with an empty log, calls f, and kills what is left of the server. The server has
// the settings that it will have after the switch, except for stagedParameters and extra.
func (r *restore) runStaged(ctx context.Context, extra map[string]string, f func() error) error {
	p := r.local.parameters(role{}, &state{})
	maps.Copy(p, stagedParameters)
	maps.Copy(p, extra)
	libraries := r.local.settings.Load().Parameters["shared_preload_libraries"]
	libraries = r.staged.programs().withModule(libraries)
	if libraries != "" { // the version may differ
		p["shared_preload_libraries"] = libraries
	}
	// The configuration file of an adopted server may name the paths of the running server.
	p["data_directory"], p["unix_socket_directories"] = r.staged.data, r.local.dir
	p["hba_file"], p["external_pid_file"] = filepath.Join(r.local.dir, "staged.hba"), filepath.Join(r.local.dir, "staged.pid")
	options := r.local.configOption()
	for _, name := range slices.Sorted(maps.Keys(p)) {
		options = append(options, "--"+name+"="+p[name])
	}
	defer os.Remove(p["hba_file"])
	err := errors.Join(os.WriteFile(p["hba_file"], []byte("local all all peer\n"), 0o600), os.RemoveAll(r.staged.log))
	if err != nil {
		return err
	}
	if err = r.staged.start(ctx, options); err == nil {
		err = f()
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), stopTimeout)
	defer cancel()
	return errors.Join(err, r.staged.kill(ctx))
}

// allowTablespaces lets the replay create tablespaces, if it cannot overwrite any of the present data that way. The
// record at lsn has tried to create the first one.
func (r *restore) allowTablespaces(lsn, location string) error {
	if len(r.local.server.tablespaceLinks()) > 0 {
		return fmt.Errorf("the tablespace in %s was created after backup %s, and its replay could overwrite the "+
			"present data: restore on other machines, or stop before its creation with --to-lsn %s",
			location, r.plan.Backup, lsn)
	}
	if version := r.staged.versionDir(); !slices.Contains(r.staged.tablespaceDirs(), filepath.Join(location, version)) {
		if err := r.local.dirs.checkPlace("a tablespace in the WAL", location, version); err != nil {
			return err
		}
	}
	return os.Chmod(r.staged.path("pg_tblspc"), 0o700)
}

// cut removes all WAL after end from a stopped server, which would otherwise replay it as a standby.
func (d walDir) cut(end shard.Position) error {
	var unwanted []string
	for _, path := range d.files("*.history") {
		if filepath.Base(path) > historyName(end.Epoch) {
			unwanted = append(unwanted, path)
		}
	}
	var last string // the segment that contains end; it has the name of a later timeline if that begins in it
	var keep uint64
	for _, path := range d.files(strings.Repeat("[0-9A-F]", 24)) {
		start, used, err := readSegmentStart(path)
		info, statErr := os.Stat(path)
		if err := errors.Join(err, statErr); err != nil {
			return err
		}
		if used && start.Offset < end.Offset && end.Offset <= start.Offset+uint64(info.Size()) {
			last, keep = path, end.Offset-start.Offset
		}
		if !used || start.Offset >= end.Offset || start.Epoch > end.Epoch {
			unwanted = append(unwanted, path)
		}
	}
	if last == "" {
		return fmt.Errorf("%s has no segment for %s", d.server.path("pg_wal"), formatLSN(end.Offset))
	}
	segment, err := os.ReadFile(last)
	if err != nil {
		return err
	}
	clear(segment[keep:])
	doneFile := func(name string) string { return d.server.path("pg_wal", "archive_status", name+".done") }
	for _, path := range unwanted {
		if err := errors.Join(os.Remove(path), os.RemoveAll(doneFile(filepath.Base(path)))); err != nil {
			return err
		}
	}
	// The shortened segment must never be archived. The next timeline starts with a copy of it.
	name := fmt.Sprintf("%08X%s", uint64(end.Epoch), filepath.Base(last)[8:])
	if _, err := writeFile(doneFile(name), ""); err != nil {
		return err
	}
	_, err = writeFile(d.server.path("pg_wal", name), string(segment))
	return errors.Join(err, platform.SyncDir(d.server.path("pg_wal")))
}

// tryStart starts the staged data as the switch will: as a standby without the archive. It fails if the server exits,
// or refuses the agent's user. A login without an answer is no failure, because the promotion will release all locks.
func (r *restore) tryStart(ctx context.Context) error {
	r.step.report("starting the restored data", 0, 0)
	control, err := r.staged.controlData(ctx)
	if err != nil {
		return err
	}
	limits := map[string]string{}
	for _, limit := range standbyLimits {
		limits[limit.name] = control[limit.control]
	}
	return r.runStaged(ctx, limits, func() error {
		err := poll(ctx, func() (bool, error) {
			if !r.staged.running() {
				return false, fmt.Errorf("start the restored data: %w", r.staged.exitError(startFailure))
			}
			log, err := os.ReadFile(r.staged.log)
			return strings.Contains(string(log), loggedConsistent), err
		})
		if err != nil {
			return err
		}
		if err := r.tryLogin(ctx); hasCode(err, invalidAuthorization, noPermission) {
			return fmt.Errorf("the restored database has no superuser %s that may log in (%w): "+
				"set user in the agent's file as on the original machines", r.local.account.superuser, err)
		}
		return r.staged.stop(ctx)
	})
}

func (r *restore) tryLogin(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	if err := poll(ctx, func() (bool, error) { return r.staged.readPIDFile().status == "ready", nil }); err != nil {
		return err
	}
	// Only a superuser may set log_statement.
	conn, err := r.local.account.login(ctx, fmt.Sprintf("host=%s port=%d user=%s dbname=postgres log_statement=none",
		quoteOption(r.local.dir), r.local.port, quoteOption(r.local.account.superuser)))
	if err != nil {
		return err
	}
	return conn.Close(ctx)
}
