package replace

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/slots"
	"github.com/cairndb/cairn/shard"
)

// The check before an upgrade
//
// Each copy creates an empty database with the new version, starts it with the copy's own settings, and compares it
// with the running server. So PostgreSQL itself judges the parameters, the libraries and the module.

// checkSuffix is the suffix of the directory with that database.
const checkSuffix = ".cairn-check"

// littleMemory are the options of a server that runs beside the real one.
var littleMemory = []string{"--shared_buffers=16MB", "--huge_pages=off"}

// inventory is what the check has to know about the databases of the running server.
type inventory struct {
	extensions    []extension
	catalogBytes  int64
	totalBytes    int64
	unlogged      int      // the number of unlogged tables
	subscriptions []string // those that are enabled
	logicalSlots  []string
}

type extension struct{ Database, Name, Version string }

// check returns notes for the operator, or the reason why the upgrade would fail on this copy.
func (u *upgrade) check(ctx context.Context) (notes []string, err error) {
	if err := errors.Join(u.checkPrograms(ctx), u.checkCopy()); err != nil {
		return nil, err
	}
	if u.clonesLater() {
		notes = append(notes,
			"the copy on "+u.local.Host()+" is delayed or does not stream, so it is cloned afterwards")
		if !u.local.IsHealthy() {
			return notes, nil
		}
	}
	found, err := u.takeInventory(ctx)
	if err != nil {
		return nil, err
	}
	if u.step.isSource() && len(found.logicalSlots) > 0 {
		return nil, fmt.Errorf("the logical slots %s would be lost: let their consumers catch up, and drop the slots",
			strings.Join(found.logicalSlots, ", "))
	}
	if orphans := slots.ReadRecord(u.local.Server()).Orphans; len(orphans) > 0 {
		return nil, fmt.Errorf("the last copy of logical slot %s would be lost: hand over to it, or drop the slot",
			strings.Join(orphans, ", "))
	}
	if err := u.checkSpace(found); err != nil {
		return nil, err
	}
	outdated, err := u.tryNewVersion(ctx, found.extensions)
	if walDir, err := os.Readlink(u.local.Server().Path("pg_wal")); err == nil && u.local.Config().WALDirectory == "" {
		notes = append(notes, "on "+u.local.Host()+", the WAL moves from "+walDir+" into the data directory")
	}
	if u.step.isSource() {
		notes = append(u.describe(found, outdated), notes...)
	}
	return notes, err
}

func (u *upgrade) checkPrograms(ctx context.Context) error {
	from := u.local.Server().Programs()
	configured, _ := u.local.Machine().Installed.Inspect(ctx, u.local.Config().BinDir) // it may have been uninstalled
	build := "cairn-postgres install-module --bin-dir " + u.to.Bin
	switch {
	case u.to.Major <= from.Major:
		return fmt.Errorf("%s has PostgreSQL %d, and the database has version %d: name a later major version",
			u.to.Bin, u.to.Major, from.Major)
	case configured.Major == u.to.Major && configured.Bin != u.to.Bin:
		return fmt.Errorf(
			"after a restart, the agent would take version %d from %s: name that directory, or set bin_dir",
			u.to.Major, configured.Bin)
	case from.Module != "" && u.to.Module == "":
		return fmt.Errorf("the module for PostgreSQL %d is missing: run %s", u.to.Major, build)
	case from.Module != "" && u.to.Module == from.Module:
		return fmt.Errorf("the module for PostgreSQL %d is missing: run %s --output %s",
			u.to.Major, build, filepath.Join(filepath.Dir(from.Module), server.ModuleName(u.to.Major)))
	}
	if err := conf.CheckParameters(ctx, u.to, u.local.Settings().Load()); err != nil {
		return fmt.Errorf("PostgreSQL %d rejects the %w: change the agent's file or the document", u.to.Major, err)
	}
	return nil
}

func (u *upgrade) checkCopy() error {
	// An upgrade copies or links damaged files as they are.
	found := slices.DeleteFunc(u.local.Status().Conditions, func(c shard.Condition) bool { return c.Corrupt })
	switch archived := u.archive.Status(); {
	case u.local.State().Paused:
		return local.ErrPaused
	case u.clonesLater():
	case !u.local.IsHealthy():
		return fmt.Errorf("the server neither leads nor streams: see cairn shard show %s", u.local.Name())
	case found.Reason(shard.Unfit) != "":
		return errors.New(found.Reason(shard.Unfit))
	case archived != nil && archived.Failure != "": // afterwards, it accepts only WAL of the new version
		return fmt.Errorf("repair the archive first: %s", archived.Failure)
	}
	return nil
}

func (u *upgrade) takeInventory(ctx context.Context) (found inventory, err error) {
	conn, err := u.local.Dialer().Connect(ctx)
	if err != nil {
		return found, err
	}
	defer conn.Close(ctx)
	var databases []string
	if err := conn.QueryRow(ctx, `
		select array(select datname::text from pg_database where datallowconn order by 1),
		       array(select subname::text from pg_subscription where subenabled order by 1),
		       array(select slot_name::text from pg_replication_slots where slot_type = 'logical' order by 1),
		       (select sum(pg_database_size(oid))::int8 from pg_database)`,
	).Scan(&databases, &found.subscriptions, &found.logicalSlots, &found.totalBytes); err != nil {
		return found, err
	}
	for _, name := range databases {
		database, err := u.local.Dialer().Connect(ctx, "dbname="+session.QuoteOption(name))
		if err == nil {
			err = errors.Join(found.add(ctx, database), database.Close(ctx))
		}
		if err != nil {
			return found, fmt.Errorf("database %s: %w", name, err)
		}
	}
	return found, nil
}

func (found *inventory) add(ctx context.Context, database *pgx.Conn) error {
	var catalogBytes int64
	var unlogged int
	if err := database.QueryRow(ctx, `
		select (sum(pg_total_relation_size(oid))
		        filter (where relnamespace = 'pg_catalog'::regnamespace and relname <> 'pg_largeobject'))::int8,
		       count(*) filter (where relpersistence = 'u')
		from pg_class where relkind = 'r'`).Scan(&catalogBytes, &unlogged); err != nil {
		return err
	}
	extensions, err := session.QueryAll[extension](ctx, database,
		"select current_database(), extname, extversion from pg_extension order by 2")
	found.catalogBytes += catalogBytes
	found.unlogged += unlogged
	found.extensions = append(found.extensions, extensions...)
	return err
}

// checkSpace looks only at the file system of the data directory, which gets the catalogs and the WAL.
func (u *upgrade) checkSpace(found inventory) error {
	dir := u.local.Server().RealPath()
	needed := upgradeSpareBytes + catalogCopies*found.catalogBytes
	if u.clonesLater() || u.keepFormer && !u.step.isSource() {
		needed += found.totalBytes
	}
	var inside, outside syscall.Stat_t
	var disk syscall.Statfs_t
	err := errors.Join(syscall.Stat(dir, &inside), syscall.Stat(filepath.Dir(dir), &outside),
		syscall.Statfs(dir, &disk))
	switch free := int64(disk.Bavail) * int64(disk.Bsize); {
	case err != nil:
		return err
	case inside.Dev != outside.Dev:
		return fmt.Errorf("%s is a mount point: move the data to a directory below it", dir)
	case free < needed:
		return fmt.Errorf("the upgrade needs %d MiB beside %s, and %d MiB are free: make room",
			needed>>20, dir, free>>20)
	}
	return nil
}

// tryNewVersion runs the checks that need a database of the new version. It returns the extensions that have an update.
func (u *upgrade) tryNewVersion(ctx context.Context, extensions []extension) (outdated []string, err error) {
	trial := server.Server{
		Bin:     u.to.Bin,
		Data:    u.local.Server().RealPath() + checkSuffix,
		LogFile: u.stage.server().LogFile,
	}
	if err := u.stage.removeCheckData(ctx); err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, u.stage.removeCheckData(ctx)) }()
	if err := u.initdb(ctx, trial); err != nil {
		return nil, err
	}
	tool := u.local.Config().Backup
	if err := tool.CheckVersion(ctx, trial.Path("repository"), u.local.BackupServer(trial)); err != nil {
		return nil, fmt.Errorf("the backup tool cannot handle PostgreSQL %d: update it on every node: %w",
			u.to.Major, err)
	}
	options := append(u.isolated(trial,
		"--listen_addresses=", "--unix_socket_directories="+u.local.Dir(), "--fsync=off"),
		littleMemory...)
	if err := u.startNewVersion(ctx, trial, options); err != nil {
		return nil, err
	}
	// The schema of a delayed copy may still have objects that were dropped for the upgrade.
	if u.clonesLater() {
		return nil, nil
	}
	outdated, err = u.checkExtensions(ctx, trial, extensions)
	if err := errors.Join(err, trial.Stop(ctx)); err != nil {
		return nil, err
	}
	u.step.report("running pg_upgrade --check", 0, 0)
	if err := u.pgUpgrade(ctx, trial, "--check"); err != nil || !u.step.isSource() || !u.rehearse {
		return outdated, err
	}
	if err := u.startNewVersion(ctx, trial, append(options, "-b")); err != nil { // the mode that pg_upgrade uses
		return nil, err
	}
	return outdated, u.rehearseSchema(ctx, trial)
}

// rehearseSchema creates all objects on the server of the check. pg_upgrade does that only when the database is already
// down. It fails, for example, for a view on a column that the new version's catalogs lack.
func (u *upgrade) rehearseSchema(ctx context.Context, trial server.Server) error {
	u.step.report("rehearsing the conversion of the schema", 0, 0)
	dump := trial.Path("schema.sql")
	_, err := trial.Run(ctx, "pg_dumpall", "--dbname", u.local.Dialer().LocalConninfo(u.local.Server().ReadPIDFile()),
		"--file", dump, "--no-sync",
		"--schema-only", "--binary-upgrade", "--quote-all-identifiers", "--no-tablespaces", "--no-role-passwords",
		fmt.Sprint("--lock-wait-timeout=", server.InspectTimeout.Milliseconds()))
	if err != nil {
		return err
	}
	_, err = trial.Run(ctx, "psql", "--dbname", u.local.Dialer().LocalConninfo(trial.ReadPIDFile()),
		"--file", dump, "--no-psqlrc", "--echo-errors",
		"--set=ON_ERROR_STOP=1", "--set=VERBOSITY=terse", "--output", os.DevNull)
	if cause := reportedError.FindString(server.StderrOf(err)); cause != "" {
		return fmt.Errorf(
			"PostgreSQL %d rejects the schema: install its latest minor version, or change the object: %.500s",
			u.to.Major, cause)
	}
	return err
}

// checkExtensions asks the server of the check for each extension. pg_upgrade would notice only a missing library.
func (u *upgrade) checkExtensions(
	ctx context.Context, trial server.Server, extensions []extension,
) (outdated []string, err error) {
	conn, err := u.local.Machine().Account.Login(ctx, u.local.Dialer().LocalConninfo(trial.ReadPIDFile()))
	if err != nil {
		return nil, err
	}
	defer conn.Close(ctx)
	var available map[string]string
	if err := conn.QueryRow(ctx, "select json_object_agg(name, default_version) from pg_available_extensions").
		Scan(&available); err != nil {
		return nil, err
	}
	var missing []string
	for _, e := range extensions {
		name := fmt.Sprintf("%s in database %s", e.Name, e.Database)
		if version, ok := available[e.Name]; !ok {
			missing = append(missing, name)
		} else if version != e.Version {
			outdated = append(outdated, name)
		}
	}
	if len(missing) > 0 {
		return nil, fmt.Errorf("PostgreSQL %d lacks the extension %s: install it on every node, or run DROP EXTENSION",
			u.to.Major, strings.Join(missing, ", and "))
	}
	return outdated, nil
}

// describe returns the notes that apply to the whole shard.
func (u *upgrade) describe(found inventory, outdated []string) []string {
	former := "the tables are converted in place, so the former data is not kept"
	if u.keepFormer {
		former = fmt.Sprintf("each standby copies %d MiB to keep its former data", found.totalBytes>>20)
	}
	notes := []string{fmt.Sprintf("PostgreSQL %d to %d: %s", u.local.Server().Major(), u.to.Major, former)}
	if u.local.Repository() != nil {
		notes = append(notes,
			"after the switch, nothing can be restored until the next backup: run cairn shard backup create "+
				u.local.Name())
	}
	if found.unlogged > 0 {
		notes = append(notes, fmt.Sprintf("unlogged tables (%d) are emptied, as by a switchover", found.unlogged))
	}
	if len(found.subscriptions) > 0 {
		notes = append(notes,
			"after the switch, enable and refresh the subscriptions "+strings.Join(found.subscriptions, ", "))
	}
	if len(outdated) > 0 {
		notes = append(notes, "after the switch, run ALTER EXTENSION … UPDATE for "+strings.Join(outdated, ", "))
	}
	return append(notes, physicalSlotNotes(u.local.Server())...)
}

// physicalSlotNotes names the physical slots of users, which neither a restore nor an upgrade carries over.
func physicalSlotNotes(present server.Server) []string {
	names, _ := slots.PhysicalOnDisk(present) // before a restore, the present data may be unreadable
	if len(names) == 0 {
		return nil
	}
	return []string{fmt.Sprintf("The new data lacks physical slot %s: create it again, and start its consumer anew.",
		strings.Join(names, ", "))}
}
