package postgres

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/shard"
)

// Could this copy take over now?
//
// A running server hides many faults: it keeps the settings that it has loaded, and the connections that it has. The
// faults would appear only at the next failover. So the agent keeps looking for them. An obstacle would make a takeover
// fail, and Cairn refuses a hand-over because of it. A risk lets a takeover succeed but do harm, and only raises an
// alert. If the server does not answer a check, the previous result stays, and a warning says so after a while.

// riskTopics are the warnings that set shard.Status.AtRisk.
var riskTopics = []topic{
	topicDisk, topicSettings, topicUnreadable, topicPassword, topicArchive, topicPeers, topicDifferences, topicStopped,
	topicVirtualIP, topicVirtualIPSetup, topicHook, topicRetention, topicSubscriptions, topicUnchecked, topicLoopback,
}

// inspector runs the checks beside the task of a copy. It has its own session, so a blocked check does not delay the
// task.
type inspector struct {
	local   *instance
	archive *keeper
	watcher *watcher
	copy    shard.Copy
	session session
	checker fileChecker

	storedMatch, usedMatch passwordMatch // for the password in the file, and the one in use

	replayChecked bool // checkReplay has succeeded at least once
	probedAt      time.Time
	unreachable   bool // the last probe of the standbys has failed
}

// inspectRegularly runs until ctx ends. It also tells Cairn when the result changes.
func (w *watcher) inspectRegularly(ctx context.Context, c shard.Copy) {
	i := &inspector{local: w.local, archive: w.archive, watcher: w, copy: c}
	i.session.open = w.local.dialer.connectWithLockTimeout
	defer i.session.close()
	if c.Leader.Replica == c.Replica {
		w.local.warnings.clear(topicDifferences)
		go w.serveTablespaceChecks(ctx)
	}
	checkedAt := time.Now()
	for last := w.local.status(); wait(ctx, upkeepInterval) == nil; {
		var err error
		if w.local.state.Load().Phase == whole {
			err = i.inspect(ctx)
		}
		if err == nil || !w.local.isHealthy() || w.local.isObserver() { // a copy that is down has another warning
			checkedAt = time.Now()
			w.local.warnings.clear(topicUnchecked)
		} else if ctx.Err() == nil && time.Since(checkedAt) > uncheckedAfter {
			w.local.warnings.setf(topicUnchecked, "the agent cannot check whether a failover would work: %v", err)
		}
		if now := w.local.status(); now.Obstacle != last.Obstacle || now.AtRisk != last.AtRisk {
			last = now
			c.Notify()
		}
	}
}

func (i *inspector) inspect(task context.Context) error {
	ctx, cancel := context.WithTimeout(task, inspectTimeout)
	defer cancel()
	conn, err := i.session.get(ctx)
	if err != nil {
		return err
	}
	var found []string
	for _, check := range i.checks() {
		obstacle, err := check(ctx, conn)
		if err != nil {
			return err
		} else if obstacle != "" {
			found = append(found, obstacle)
		}
	}
	if task.Err() != nil { // the copy may have been dropped
		return task.Err()
	}
	i.setObstacle(strings.Join(found, "; "))
	if len(found) == 0 {
		i.probeStandbys(ctx)
	}
	return errors.Join(i.repeatReload(ctx, conn), i.archive.observeArchiver(ctx, conn), i.checkSubscriptions(ctx, conn),
		i.local.dirs.recordLinkedTablespaces())
}

// obstacleCheck returns why the copy could not take over, or "".
type obstacleCheck func(context.Context, *pgx.Conn) (string, error)

func (i *inspector) checks() []obstacleCheck {
	if i.local.isObserver() { // it never takes over
		return nil
	}
	return []obstacleCheck{i.checkFiles, i.checkRole, i.checkReplay, i.checkAddress, i.checkVirtualIPs, i.checkVolumes}
}

func (i *inspector) setObstacle(obstacle string) {
	i.local.observed.update(func(o *observation) { o.Obstacle = obstacle })
	switch {
	case obstacle == "":
		i.local.warnings.clear(topicObstacle)
	case i.local.state.Load().Primary:
		i.local.warnings.setf(topicObstacle, "would be unable to rejoin as a standby after a failover: %s", obstacle)
	default:
		i.local.warnings.setf(topicObstacle, "cannot take over: %s", obstacle)
	}
}

func (i *inspector) checkFiles(ctx context.Context, conn *pgx.Conn) (string, error) {
	return i.checker.check(ctx, i.local, conn, i.copy.Members)
}

func (i *inspector) checkAddress(ctx context.Context, conn *pgx.Conn) (string, error) {
	if err := i.local.checkListening(ctx, conn); err != nil && !conn.IsClosed() {
		return err.Error(), nil
	}
	return "", ctx.Err()
}

// checkVolumes finds a directory that is read-only, a tablespace that is not mounted, and a disk without room for the
// WAL of a new timeline.
func (i *inspector) checkVolumes(context.Context, *pgx.Conn) (string, error) {
	const writeOK = 2 // W_OK of access(2)
	for _, dir := range []string{i.local.dir, i.local.server.data, i.local.server.path("pg_wal")} {
		if err := syscall.Access(dir, writeOK); errors.Is(err, syscall.EACCES) || errors.Is(err, syscall.EROFS) {
			return fmt.Sprintf("the user %s cannot write to %s: %v", i.local.account.superuser, dir, err), nil
		}
	}
	for _, l := range i.local.server.tablespaceLinks() {
		if !exists(l.location) {
			return fmt.Sprintf("the directory %s of a tablespace is missing: mount it", l.location), nil
		}
	}
	var disk syscall.Statfs_t
	wal := i.local.server.path("pg_wal")
	if syscall.Statfs(wal, &disk) == nil && disk.Bavail*uint64(disk.Bsize) < fullDiskBytes {
		return fmt.Sprintf("less than %d MiB are free for %s: make room", fullDiskBytes>>20, wal), nil
	}
	return "", nil
}

// checkSubscriptions warns if a primary confirms rows to a publisher before its standbys have them. The module prevents
// that since it has the parameter cairn.guards_workers.
func (i *inspector) checkSubscriptions(ctx context.Context, conn *pgx.Conn) error {
	var names []string
	if err := conn.QueryRow(ctx, `
		select array_agg(subname::text order by subname) from pg_subscription
		where subenabled and lower(subsynccommit) not in ('on', 'true', 'yes', '1', 'remote_apply')
		      and not pg_is_in_recovery() and current_setting('synchronous_standby_names') <> ''
		      and current_setting('cairn.guards_workers', true) is null`).Scan(&names); err != nil {
		return err
	}
	if len(names) == 0 {
		i.local.warnings.clear(topicSubscriptions)
		return nil
	}
	i.local.warnings.setf(topicSubscriptions, "a failover may lose rows of subscription %s, because the server lacks the current "+
		"module: run ALTER SUBSCRIPTION … SET (synchronous_commit = on)", strings.Join(names, ", "))
	return nil
}

// repeatReload reloads the server again if its replication settings differ from the files. That happens if the files
// had an error at the previous reload.
func (i *inspector) repeatReload(ctx context.Context, conn *pgx.Conn) error {
	var outdated bool
	err := conn.QueryRow(ctx, `
		select exists (select from pg_file_settings
		               where applied and name in ('primary_conninfo', 'primary_slot_name', 'synchronous_standby_names')
		                     and setting <> current_setting(name))`).Scan(&outdated)
	if outdated && !i.local.state.Load().Paused {
		i.local.server.signal(syscall.SIGHUP)
	}
	return err
}

// probeStandbys lets a primary log in to its standbys, as it would have to after a failover. Only the second failure in
// a row is reported, because a standby may be restarting.
func (i *inspector) probeStandbys(ctx context.Context) {
	p := i.local.leadership.Load()
	if p == nil {
		i.local.warnings.clear(topicPeers)
		return
	} else if time.Since(i.probedAt) < peerProbeInterval {
		return
	}
	i.probedAt = time.Now()
	followers, problem := i.local.status().Followers, ""
	for _, m := range p.members.Load().Members {
		streams := func(f shard.Follower) bool { return f.Replica == m.Replica && f.CaughtUp }
		if m.Endpoint == "" || !slices.ContainsFunc(followers, streams) {
			continue
		}
		if m.Observer {
			i.watcher.probeObserver(ctx, m)
		} else if conn, err := i.local.dialer.connectPeer(ctx, m.Endpoint); err != nil {
			problem = fmt.Sprintf("would be unable to follow the standby at %s after a failover: %v", m.Endpoint, err)
		} else {
			_ = conn.Close(ctx) // only the login was being tested
		}
	}
	if ctx.Err() == nil && (problem == "" || i.unreachable) {
		i.local.warnings.set(topicPeers, problem)
	}
	i.unreachable = problem != ""
}

// compareWithPrimary warns about the primary's settings and physical slots that a failover to this standby would lose.
func (s *standby) compareWithPrimary(ctx context.Context, local, leader *pgx.Conn) error {
	if s.local.isObserver() {
		return nil
	}
	ours, err := readFileSettings(ctx, local)
	if err != nil {
		return err
	}
	theirs, err := readFileSettings(ctx, leader)
	if err != nil {
		return err
	}
	missing, err := followPhysicalSlots(ctx, local, leader)
	if err != nil {
		return err
	}
	document, ok := s.local.settings.tryDocument()
	if !ok {
		return nil
	}
	differences := slices.DeleteFunc(ours.shortfalls(theirs), func(name string) bool {
		_, rolledOut := document.Parameters[name] // a rollout reaches the primary last
		return rolledOut || name == "archive_command" && s.local.machine.fencesArchive()
	})
	var risks []string
	for _, name := range differences {
		risks = append(risks, fmt.Sprintf("a failover to this standby would change %s from %q to %q: "+
			"configure all nodes alike",
			name, theirs.get(name), ours.get(name)))
	}
	for _, name := range missing {
		risks = append(risks, fmt.Sprintf("the physical slot %s would not survive a failover to this standby: "+
			"run select pg_create_physical_replication_slot('%[1]s', true) here too, or drop the slot", name))
	}
	s.local.warnings.set(topicDifferences, strings.Join(risks, "; "))
	return nil
}
