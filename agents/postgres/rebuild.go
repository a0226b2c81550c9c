package postgres

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard"
)

// Suffixes of the directories beside the data directory: new data while it is written, and the previous data until the
// new copy is whole.
const (
	newSuffix = ".cairn-new"
	oldSuffix = ".cairn-old"
)

// keptSuffix returns the suffix for data that only an operator may delete.
func keptSuffix() string { return fmt.Sprint(".cairn-kept-", time.Now().Unix()) }

// localFiles belong to a node, but clones and rewinds replace them with those of the primary.
var localFiles = []string{
	"postgresql.conf", autoFile, privateFile, "pg_hba.conf", "pg_ident.conf", "server.crt", "server.key",
	"postgresql.base.conf", // Patroni moves the original postgresql.conf there, and includes it
}

// initdb creates the shard's first copy.
func (in *instance) initdb(ctx context.Context) error {
	next := in.dirs.newData()
	if err := errors.Join(in.checkPort(), os.RemoveAll(next.data)); err != nil {
		return err
	}
	in.log.Info("creating the database", "path", in.server.data)
	args := []string{"-D", next.data, "--data-checksums", "--encoding=UTF8", "--auth=reject"}
	if file := in.cfg.SuperuserPasswordFile; file != "" {
		args = append(args, "--pwfile", file)
	}
	if _, err := in.server.run(ctx, "initdb", args...); err != nil {
		return err
	}
	return in.install(next, whole)
}

// clone copies the leader's data from a backup, or with pg_basebackup. The copy's present data stays in use until that
// has succeeded.
func (r *rebuilder) clone(ctx context.Context, reason string) error {
	floor, err := r.freezeFloor(ctx)
	if err != nil {
		return err
	}
	if st := r.local.state.Load(); st.Phase == lost {
		if err := r.local.state.update(func(s *state) { s.Phase, s.Floor = partial, floor }); err != nil {
			return asRefusal(err)
		}
	}
	rate, err := r.awaitCopyRate(ctx)
	switch {
	case err != nil:
		return err
	case r.local.state.Load().Paused:
		return errPaused
	case rate == 0:
		return errors.New("copying is paused")
	case !r.local.server.running():
		if err := r.local.checkPort(); err != nil {
			return err
		}
	}
	version, err := r.local.machine.installed.matching(ctx, r.leader.session.conn)
	if err != nil {
		return err
	}
	tablespaces, err := r.prepareClone(ctx)
	if err != nil {
		return err
	}
	r.local.log.Info("cloning the leader", "reason", reason, "leader", r.copy.Leader.Endpoint, "max_bytes_per_second", rate)
	r.local.observed.update(func(o *observation) { o.activity = "cloning" })
	next := r.local.dirs.newData()
	next.bin = version.bin
	r.followArchive(ctx)
	fromBackup := r.cloneBackup(ctx, next, tablespaces)
	if !fromBackup {
		err = r.baseBackup(ctx, next, tablespaces, rate)
	}
	if err := r.onCloneEnded(ctx, err); err != nil {
		return errors.Join(err, r.local.dirs.removeNewData())
	}
	if err := r.local.stop(ctx, "replace its data"); err != nil {
		return err
	}
	if err := r.local.state.update(func(s *state) { s.Phase, s.Floor, s.FromBackup = partial, floor, fromBackup }); err != nil {
		return asRefusal(err)
	}
	if err := r.local.install(next, recovering); err != nil {
		return asRefusal(err)
	}
	r.rebuiltAt = time.Now()
	r.fetched = fetchProgress{}
	return inProgress("starting the clone")
}

// replaceSuperseded replaces data from before a recovery by a clone. The copy stays whole until the clone is complete,
// so that another recovery can use it if the leader is lost meanwhile.
func (s *standby) replaceSuperseded(ctx context.Context) error {
	const reason = "the shard was recovered from another copy"
	if s.local.server.running() {
		if err := s.local.stop(ctx, reason); err != nil {
			return err
		}
	}
	if err := s.leader.inspect(ctx); err != nil {
		return err
	}
	return s.rebuilder.clone(ctx, reason)
}

// freezeFloor returns the value for state.Floor: a position that covers everything that the copy has acknowledged. It
// also stops a whole copy from acknowledging more.
func (r *rebuilder) freezeFloor(ctx context.Context) (shard.Position, error) {
	st := r.local.state.Load()
	if st.hasData() && st.Superseded { // it has acknowledged nothing since the recovery
		return shard.Position{}, nil
	}
	switch st.Phase {
	case lost:
		return shard.Position{Epoch: r.leader.source.Timeline, Offset: r.leader.source.Flushed}, nil
	case whole:
		if err := errors.Join(r.local.state.update(func(s *state) { s.Attached = 0 }), r.local.disconnect(ctx)); err != nil {
			return shard.Position{}, err
		}
		held, err := r.local.held(ctx)
		return held.Position, err
	default:
		return st.Floor, nil
	}
}

// checkSpace refuses a clone that would fail only after it has copied everything, or would fill the disk of other
// shards.
func (r *rebuilder) checkSpace(ctx context.Context, tablespaces []tablespace) error {
	dir := r.local.server.realPath()
	var inside, outside syscall.Stat_t
	if err := syscall.Stat(filepath.Dir(dir), &outside); err != nil {
		return refuse("cannot clone into %s: %w", dir, err)
	}
	if syscall.Stat(dir, &inside) == nil && inside.Dev != outside.Dev {
		return refuse("cannot clone into %s, which is a mount point: use a directory below it", dir)
	}
	var total int64
	err := r.leader.session.conn.QueryRow(ctx, "select sum(pg_database_size(oid))::int8 from pg_database").Scan(&total)
	if err != nil {
		return err
	}
	// Add up the needed bytes by device. The total is first charged to the device of the data directory, and the size
	// of each tablespace is then moved to the device of its location.
	needed, places := map[uint64]int64{uint64(outside.Dev): total}, map[uint64]string{}
	for _, t := range tablespaces {
		var bytes int64
		var location syscall.Stat_t
		err := r.leader.session.conn.QueryRow(ctx, "select coalesce(pg_tablespace_size($1::oid), 0)", t.OID).Scan(&bytes)
		if err := errors.Join(err, syscall.Stat(t.local, &location)); err != nil {
			return err
		}
		needed[uint64(outside.Dev)] -= bytes
		needed[uint64(location.Dev)] += bytes
		places[uint64(location.Dev)] = filepath.Join(t.local, t.VersionDir)
	}
	places[uint64(outside.Dev)] = dir
	for device, place := range places {
		var disk syscall.Statfs_t
		if err := syscall.Statfs(filepath.Dir(place), &disk); err != nil {
			return refuse("cannot clone into %s: %w", place, err)
		}
		if free := int64(disk.Bavail) * int64(disk.Bsize); free < needed[device] {
			return refuse("a clone needs %d MiB beside %s, and %d MiB are free: make room, or delete that directory",
				needed[device]>>20, place, free>>20)
		}
	}
	return nil
}

func (r *rebuilder) baseBackup(ctx context.Context, to server, tablespaces []tablespace, bytesPerSecond int64) error {
	args, err := r.local.dirs.stageTablespaces(tablespaces)
	if err != nil {
		return err
	}
	args = append(args, "--pgdata", to.data, "--dbname", r.leader.toolConninfo(), "--no-password", "--checkpoint=fast",
		"--no-manifest", "--wal-method=stream", "--slot", r.leader.slot(),
		fmt.Sprintf("--max-rate=%dk", min(max(bytesPerSecond>>10, 32), 1<<20)))
	r.leader.advanceOwnSlot(ctx)
	if err := r.leader.runTool(ctx, to, "pg_basebackup", args...); err != nil {
		return err
	}
	return r.leader.fetchConfig(ctx, to)
}

// runTool runs a program that connects with toolConninfo, and writes to the directory of target.
func (l *leaderLink) runTool(ctx context.Context, target server, program string, args ...string) error {
	_, err := writeFile(l.local.dialer.toolPassfile(), passfileLine("*", "*", l.local.dialer.password()))
	if err == nil {
		_, err = target.run(ctx, program, args...)
	}
	return err
}

// toolTimeouts are the options of a connection string that make a program notice a dead link.
const toolTimeouts = " tcp_user_timeout=10000 keepalives_idle=5 keepalives_interval=1"

func (l *leaderLink) toolConninfo() string {
	return l.local.dialer.conninfo(l.copy.Leader.Endpoint, nonVoterName(l.copy.Replica), l.local.dialer.toolPassfile()) +
		" dbname=" + quoteOption(l.session.conn.Config().Database) + toolTimeouts
}

// refuseIfReady turns the error of pg_basebackup into a refusal. If the leader has gone, the failure is not this
// copy's fault, and the error is returned unchanged.
func (l *leaderLink) refuseIfReady(ctx context.Context, err error) error {
	if l.inspect(ctx) != nil {
		return err
	}
	return asRefusal(err)
}

// fetchConfig fetches the primary's configuration files if the clone lacks them. That happens if they are outside the
// primary's data directory, as on Debian.
func (l *leaderLink) fetchConfig(ctx context.Context, to server) error {
	if exists(to.path("postgresql.conf")) {
		return nil
	}
	conn, err := l.session.get(ctx)
	if err != nil {
		return err
	}
	files, err := queryAll[struct{ Name, Content string }](ctx, conn, `
		select 'postgresql.conf', coalesce(string_agg(
		       format(E'%s = ''%s''\n', name, replace(replace(setting, '\', '\\'), '''', '''''')),
		       '' order by seqno), '')
		from pg_file_settings
		where sourcefile not like '%/postgresql.auto.conf'
		      and name not in ('data_directory', 'hba_file', 'ident_file', 'external_pid_file')
		union all select 'pg_hba.conf', pg_read_file(current_setting('hba_file'))
		union all select 'pg_ident.conf', coalesce(pg_read_file(current_setting('ident_file'), 0, 1 << 24, true), '')`)
	for _, f := range files {
		if _, err := writeFile(to.path(f.Name), f.Content); err != nil {
			return err
		}
	}
	return err
}

func (d *directories) newData() server {
	return d.server.at(d.server.realPath() + newSuffix)
}

// install replaces the data directory of a stopped server.
func (in *instance) install(next server, p phase) error {
	id := next.systemID()
	if err := in.forgetSourcePaths(next); err != nil {
		return err
	}
	if err := errors.Join(writeFiles(next, readFiles(in.server)), next.markStandby()); err != nil {
		return err
	}
	dir := in.server.realPath()
	suffix := oldSuffix
	if previous := in.server.systemID(); previous != 0 && (previous != id || in.state.Load().Superseded) {
		suffix = keptSuffix()
		in.observed.update(func(o *observation) {
			o.setAsideDir = dir + suffix
			o.SetAside = "a database that the leader does not have is in " + dir + suffix
		})
	}
	if err := in.dirs.removeSibling(suffix); err != nil {
		return err
	}
	if err := in.dirs.vacateTablespaces(suffix); err != nil {
		return err
	}
	if err := in.dirs.installTablespaces(next, newSuffix); err != nil {
		return err
	}
	if err := os.Rename(dir, dir+suffix); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := errors.Join(os.Rename(next.data, dir), platform.SyncDir(filepath.Dir(dir))); err != nil {
		return err
	}
	in.forgetWritten()
	return in.state.update(func(s *state) {
		s.Phase = p
		s.SystemID = id
		s.Attached = 0
		s.Rewinds = 0
		s.WasWhole = false
		s.Superseded = false
		s.Delayed = false
	})
}

func (d *directories) removeOldData() error { return d.removeSibling(oldSuffix) }

func (d *directories) removeNewData() error { return d.removeSibling(newSuffix) }

// forgetWritten is called after a clone or a rewind has replaced postgresql.auto.conf, so that the new content is not
// mistaken for a user's ALTER SYSTEM.
func (in *instance) forgetWritten() {
	in.files.Lock()
	defer in.files.Unlock()
	in.written = nil
}

func readFiles(s server) map[string]string {
	files := map[string]string{}
	for _, name := range localFiles {
		if data, err := os.ReadFile(s.path(name)); err == nil {
			files[name] = string(data)
		}
	}
	return files
}

func writeFiles(s server, files map[string]string) error {
	for name, content := range files {
		if _, err := writeFile(s.path(name), content); err != nil {
			return err
		}
	}
	return nil
}

// rewind discards the WAL that the leader lacks, and its effects. at is the copy's position. If pg_rewind fails, the
// copy stays partial and is cloned.
func (r *rebuilder) rewind(ctx context.Context, at shard.Position) error {
	switch {
	case at.Epoch > r.leader.source.Timeline:
		return fmt.Errorf("the copy is on timeline %d, and the leader on the earlier timeline %d",
			at.Epoch, r.leader.source.Timeline)
	case r.local.state.Load().Paused:
		return errPaused
	}
	if _, err := r.placeTablespaces(ctx); err != nil { // pg_rewind would fail halfway, and leave no usable copy
		return err
	}
	from := r.leader.forkPoint(at.Epoch).Offset
	if err := r.setAside(from, at); err != nil {
		return asRefusal(err)
	}
	switch {
	case r.local.state.Load().Rewinds >= maxRewinds:
		return r.clone(ctx, "rewinds have not helped")
	case r.leader.lacksWAL(ctx, from): // pg_rewind would succeed, but the server would never get the missing WAL
		return r.clone(ctx, "the leader no longer has the WAL from the fork at "+formatLSN(from))
	}
	r.local.log.Info("rewinding", "timeline", at.Epoch, "lsn", formatLSN(at.Offset), "leader_timeline", r.leader.source.Timeline)
	r.local.observed.update(func(o *observation) { o.activity = "rewinding" })
	if err := checkpointAfterPromotion(ctx, r.leader.session.conn); err != nil {
		return err
	}
	r.followArchive(ctx)
	if err := r.local.stop(ctx, "rewind"); err != nil {
		return err
	}
	err := r.local.state.update(func(s *state) {
		if s.Phase == whole {
			s.Floor = at
		}
		s.Phase, s.Rewinds = partial, s.Rewinds+1
	})
	if err != nil {
		return asRefusal(err)
	}
	r.rebuiltAt = time.Now()
	files := readFiles(r.local.server)
	if err = r.checkpointOwnTimeline(ctx, at.Epoch); err == nil {
		err = r.leader.runTool(ctx, r.local.server, "pg_rewind", "--target-pgdata", r.local.server.data,
			"--source-server", r.leader.toolConninfo()+" "+r.local.dialer.sessionOptions(), "--no-ensure-shutdown")
	}
	r.local.forgetWritten()
	if err := errors.Join(err, writeFiles(r.local.server, files), r.leader.fetchConfig(ctx, r.local.server),
		r.local.server.markStandby()); err != nil {
		r.local.warnings.setf(topicProblem, "the rewind failed, so the copy is cloned: %v", err)
		return inProgress("cloning")
	}
	return errors.Join(inProgress("starting after the rewind"), r.local.state.update(func(s *state) { s.Phase = recovering }))
}

// forkPoint returns the position up to which a timeline of this copy and that of the leader have the same WAL.
func (l *leaderLink) forkPoint(timeline shard.Epoch) shard.Position {
	history, _ := os.ReadFile(l.local.server.path("pg_wal", historyName(timeline))) // timeline 1 has none
	for t := timeline; t > 0; t-- {
		if lsn := min(forkLSN(string(history), timeline, t), l.forkOf(t)); lsn > 0 {
			return shard.Position{Epoch: t, Offset: lsn}
		}
	}
	return shard.Position{}
}

// checkpointAfterPromotion forces a checkpoint if the primary's control file does not have the new timeline yet.
// Without it, pg_rewind would find nothing to do.
func checkpointAfterPromotion(ctx context.Context, conn *pgx.Conn) error {
	var current bool
	if err := conn.QueryRow(ctx, "select timeline_id = "+sqlTimeline+" from pg_control_checkpoint()").
		Scan(&current); err != nil || current {
		return err
	}
	_, err := conn.Exec(ctx, "checkpoint")
	return err
}

// checkpointOwnTimeline writes a checkpoint on a stopped standby, so that its control file has the timeline that it
// last replayed. If the primary of that timeline died before its first checkpoint, pg_rewind would look for the fork on
// an earlier one, and fail. A standby cannot write a checkpoint, but a crash recovery does.
func (r *rebuilder) checkpointOwnTimeline(ctx context.Context, timeline shard.Epoch) error {
	control, err := r.local.server.controlData(ctx)
	if err != nil || control["Latest checkpoint's TimeLineID"] == fmt.Sprint(timeline) {
		return err
	}
	if err := os.Remove(r.local.server.path("standby.signal")); err != nil {
		return err
	}
	// The checkpoint must keep the WAL since the fork.
	args := []string{"--single", "-D", r.local.server.data, "--wal_keep_size=1TB"}
	_, err = r.local.server.run(ctx, "postgres", slices.Concat(args, r.local.configOption(), []string{"template1"})...)
	return err
}

// setAside saves the WAL that a rewind discards, if it may contain acknowledged commits. That WAL runs from the LSN of
// the fork to the copy's position, and may span several timelines.
func (r *rebuilder) setAside(from uint64, at shard.Position) error {
	if !r.copy.Async && r.local.state.Load().Upstream == "" {
		return nil
	}
	dir := filepath.Join(r.local.dir, "set-aside", fmt.Sprintf("%d-%X", at.Epoch, at.Offset))
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	saved := r.local.wal.files(historyName(at.Epoch))
	for _, path := range r.local.wal.files(strings.Repeat("?", 24)) {
		var high, segment uint64
		info, err := os.Stat(path)
		if _, scanErr := fmt.Sscanf(filepath.Base(path)[8:], "%8X%8X", &high, &segment); err != nil || scanErr != nil {
			return errors.Join(err, scanErr)
		}
		if start := high<<32 + segment*uint64(info.Size()); start < at.Offset && from < start+uint64(info.Size()) {
			saved = append(saved, path)
		}
	}
	for _, path := range saved {
		if err := copyFile(path, filepath.Join(dir, filepath.Base(path))); err != nil {
			return err
		}
	}
	r.local.observed.update(func(o *observation) {
		o.setAsideDir = dir
		o.SetAside = fmt.Sprintf("the WAL from %s to %s of timeline %d is in %s; read it with pg_waldump",
			formatLSN(from), formatLSN(at.Offset), at.Epoch, dir)
	})
	r.copy.Notify()
	return nil
}
