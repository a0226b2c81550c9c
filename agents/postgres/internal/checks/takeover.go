package checks

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/routing"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Could this copy take over now?
//
// A running server hides many faults: it keeps the settings that it has loaded, and the connections that it has. The
// faults would appear only at the next failover. So the agent keeps looking for them. An obstacle would make a takeover
// fail, and Cairn refuses a hand-over because of it. A risk lets a takeover succeed but do harm, and only raises an
// alert. If the server does not answer a check, the previous result stays, and a warning says so after a while.

// inspector runs the checks beside the task of a copy. It has its own session, so a blocked check does not delay the
// task.
type inspector struct {
	local   *local.Instance
	archive *archive.Keeper
	watcher *Watcher
	copy    shard.Copy
	session session.Session
	checker FileChecker

	storedMatch, usedMatch passwordMatch // for the password in the file, and the one in use

	replayChecked bool // checkReplay has succeeded at least once
}

// inspectRegularly runs until ctx ends.
func (w *Watcher) inspectRegularly(ctx context.Context, c shard.Copy) {
	i := &inspector{local: w.local, archive: w.archive, watcher: w, copy: c}
	i.session.Open = w.local.Dialer().ConnectWithLockTimeout
	defer i.session.Close()
	if c.Leader.Replica == c.Replica {
		go w.serveTablespaceChecks(ctx)
		go w.watchPeers(ctx, c.Epoch)
	}
	checkedAt := time.Now()
	for tasks.Wait(ctx, tasks.Aligned(tasks.UpkeepInterval)) == nil {
		w.checkRenewal()
		var err error
		if w.local.State().Phase == durable.Whole {
			err = i.inspect(ctx)
		}
		if err == nil || !w.local.IsHealthy() || w.local.IsObserver() { // a copy that is down has another warning
			checkedAt = time.Now()
			w.local.Warnings().Clear(local.TopicUnchecked)
		} else if ctx.Err() == nil && time.Since(checkedAt) > uncheckedAfter {
			w.local.Warnings().Setf(local.TopicUnchecked,
				"the agent cannot check whether a failover would work: %v: %s", err, w.inspectionRemedy(err))
		}
	}
}

func (w *Watcher) inspectionRemedy(err error) string {
	if !session.HasCode(err, session.LockNotAvailable) {
		return "correct that error, which " + w.local.Server().LogFile + " may explain"
	}
	const holders = "select pid, relation::regclass from pg_locks where granted and mode = 'AccessExclusiveLock'"
	return "end the transaction that holds the lock, which you find on the primary with " +
		w.local.SQLCommand("" /* database */, holders)
}

func (i *inspector) inspect(task context.Context) error {
	ctx, cancel := context.WithTimeout(task, server.InspectTimeout)
	defer cancel()
	conn, err := i.session.Get(ctx)
	if err != nil {
		return err
	}
	obstacle, err := i.findObstacles(ctx, conn)
	if err != nil {
		return err
	}
	if task.Err() != nil { // the copy may have been dropped
		return task.Err()
	}
	i.setObstacle(obstacle)
	return errors.Join(i.repeatReload(ctx, conn), i.archive.ObserveArchiver(ctx, conn), i.checkSubscriptions(ctx, conn),
		i.local.Dirs().RecordLinkedTablespaces())
}

// findObstacles returns all reasons why the copy could not take over, or "".
func (i *inspector) findObstacles(ctx context.Context, conn *pgx.Conn) (string, error) {
	var found []string
	for _, check := range i.checks() {
		obstacle, err := check(ctx, conn)
		if err != nil {
			return "", err
		} else if obstacle != "" {
			found = append(found, obstacle)
		}
	}
	return strings.Join(found, "; "), nil
}

// obstacleCheck returns why the copy could not take over, or "".
type obstacleCheck func(context.Context, *pgx.Conn) (string, error)

func (i *inspector) checks() []obstacleCheck {
	if i.local.IsObserver() { // it never takes over
		return nil
	}
	return []obstacleCheck{i.checkFiles, i.checkRole, i.checkReplay, i.checkAddress, i.checkVirtualIPs, i.checkVolumes}
}

func (i *inspector) setObstacle(obstacle string) {
	switch {
	case obstacle == "":
		i.local.Warnings().Clear(local.TopicObstacle)
	case i.local.State().IsPrimary():
		i.local.Warnings().Setf(local.TopicObstacle, "would be unable to rejoin as a standby after a failover: %s",
			obstacle)
	default:
		i.local.Warnings().Set(local.TopicObstacle, obstacle)
	}
}

func (i *inspector) checkFiles(ctx context.Context, conn *pgx.Conn) (string, error) {
	return i.checker.Check(ctx, i.local, conn, i.copy.Members)
}

func (i *inspector) checkAddress(ctx context.Context, conn *pgx.Conn) (string, error) {
	if err := i.local.CheckListening(ctx, conn); err != nil && !session.IsInterrupted(ctx, conn) {
		return err.Error(), nil
	}
	return "", ctx.Err()
}

// checkVolumes finds a directory that is read-only, a tablespace that is not mounted, and a disk without room for the
// WAL of a new timeline, or for new rows.
func (i *inspector) checkVolumes(context.Context, *pgx.Conn) (string, error) {
	const writeOK = 2 // W_OK of access(2)
	s := i.local.Server()
	for _, dir := range append([]string{i.local.Dir(), s.Data, s.Path("pg_wal")}, s.TablespaceDirs()...) {
		if err := syscall.Access(dir, writeOK); errors.Is(err, syscall.EACCES) || errors.Is(err, syscall.EROFS) {
			return fmt.Sprintf("the user %s cannot write to %s: %v", i.local.Machine().Account.Superuser, dir, err), nil
		}
	}
	for _, dir := range s.TablespaceDirs() { // the location itself may be an empty mount point
		if !disk.Exists(dir) {
			return fmt.Sprintf("the directory %s of a tablespace is missing: mount it", filepath.Dir(dir)), nil
		}
	}
	for _, dir := range []string{i.local.Server().Path("pg_wal"), i.local.Server().Data} {
		if server.HasLessSpaceThan(dir, archive.FullDiskBytes) {
			return fmt.Sprintf("less than %d MiB are free for %s: make room", archive.FullDiskBytes>>20, dir), nil
		}
	}
	return "", nil
}

// checkSubscriptions warns if a primary confirms rows to a publisher before its standbys have them. The module prevents
// that, and shows it with the parameter cairn.guards_workers.
func (i *inspector) checkSubscriptions(ctx context.Context, conn *pgx.Conn) error {
	found, err := session.QueryAll[struct{ Database, Name string }](ctx, conn, `
		select datname::text, quote_ident(subname) from pg_subscription join pg_database d on d.oid = subdbid
		where subenabled and lower(subsynccommit) not in ('on', 'true', 'yes', '1', 'remote_apply')
		      and not pg_is_in_recovery() and current_setting('synchronous_standby_names') <> ''
		      and current_setting('cairn.guards_workers', true) is null
		order by 1, 2`)
	if err != nil {
		return err
	}
	if len(found) == 0 {
		i.local.Warnings().Clear(local.TopicSubscriptions)
		return nil
	}
	var names, commands []string
	for _, s := range found {
		names = append(names, s.Name)
		statement := "alter subscription " + s.Name + " set (synchronous_commit = on)"
		commands = append(commands, i.local.SQLCommand(s.Database, statement))
	}
	i.local.Warnings().Setf(local.TopicSubscriptions,
		"a failover may lose rows of subscription %s, because the server lacks the current module: run %s",
		strings.Join(names, ", "), strings.Join(commands, " && "))
	return nil
}

// repeatReload reloads the server again if its replication settings differ from the files. That happens if the files
// had an error at the previous reload.
func (i *inspector) repeatReload(ctx context.Context, conn *pgx.Conn) error {
	outdated, err := session.QueryConfig[struct{ Name string }](ctx, conn, `
		select name from pg_file_settings
		where applied and case when name in ('primary_conninfo', 'primary_slot_name', 'synchronous_standby_names')
		                       then setting <> current_setting(name) end`)
	if len(outdated) > 0 && !i.local.State().Paused {
		i.local.Server().Signal(syscall.SIGHUP)
	}
	return err
}

// listensOnAll reports whether listen_addresses has a wildcard for an address. Naming the address is not enough,
// because a standby lacks the address when it starts.
func listensOnAll(listen string, address netip.Addr) bool {
	return slices.ContainsFunc(strings.Split(listen, ","), func(entry string) bool {
		entry = strings.TrimSpace(entry)
		return entry == "*" || entry == "0.0.0.0" && address.Is4() || entry == "::" && address.Is6()
	})
}

// checkVirtualIPs returns why clients could not reach this copy at its virtual addresses after a takeover. On a
// primary, that is a warning instead of an obstacle, because a hand-over is the remedy.
func (i *inspector) checkVirtualIPs(ctx context.Context, conn *pgx.Conn) (problem string, _ error) {
	for _, address := range i.local.VirtualIPs() {
		var listen string
		if err := conn.QueryRow(ctx, "show listen_addresses").Scan(&listen); err != nil {
			return "", err
		}
		if err := routing.CheckAddress(address); err != nil {
			problem = routing.VirtualIPProblem(address, err)
		} else if !listensOnAll(listen, address) {
			problem = routing.VirtualIPProblem(address, fmt.Errorf("listen_addresses is %q: "+
				"set it to '*' in the parameters of the agent's file, and restart the agent", listen))
		}
	}
	if i.local.State().IsPrimary() {
		i.local.Warnings().Set(local.TopicVirtualIPSetup, problem)
		return "", nil
	}
	i.local.Warnings().Clear(local.TopicVirtualIPSetup)
	return problem, nil
}
