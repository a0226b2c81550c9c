package checks

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Could this machine serve the user's databases?
//
// Replication copies the catalogs, but not what they refer to on the machine: libraries, locales and dictionaries. A
// standby works without these, until a client needs one. So the agent logs in to each database, and tries them. The
// primary does the same. A fault that it shares is only a warning, because a hand-over would lose nothing.

// databaseChecker keeps the latest results. It is safe for concurrent use.
type databaseChecker struct {
	local *local.Instance

	mu        sync.Mutex
	databases map[string]databaseResult // by name; the key "" stands for what belongs to no database
	settings  conf.FileSettings
	libDir    string
	linkage   map[string]string // by the path of a library: why it could not be loaded, or ""
	faults    []string          // the subjects of the present problems, in order
	ofPrimary []string          // those of the primary, as far as a standby knows
	loginAt   time.Time         // of the latest session in a user's database
}

// databaseResult is the outcome of the latest conclusive check of one database.
type databaseResult struct {
	triedAt   time.Time // of the latest check, conclusive or not
	problem   string
	libraries []library
}

// library is a file that the server loads on demand.
type library struct{ Name, NeededBy string }

const (
	sqlOpenDatabases = `
		select datname::text from pg_database where datallowconn and not datistemplate and datconnlimit <> -2`
	sqlSharedLibraries = `
		select plugin::text, 'logical slot ' || slot_name from pg_replication_slots where plugin is not null
		union select trim(name, ' "'), 'role ' || pg_get_userbyid(setrole)
		from pg_db_role_setting, unnest(setconfig) setting, string_to_table(split_part(setting, '=', 2), ',') name
		where starts_with(setting, 'session_preload_libraries=') and trim(name, ' "') <> '' and setrole <> 0
		      and pg_get_userbyid(setrole) <> '` + server.AgentRole + `'`
	// 16384 is the lowest OID that initdb has not assigned.
	sqlLibraries = `
		select distinct probin, 'database ' || current_database() from pg_proc where oid >= 16384 and probin <> ''`
	// sqlLocalObjects has a query that uses each collation and dictionary, and whether the sort order has changed.
	sqlLocalObjects = `
		select 'the default collation', 'select 1',
		       coalesce(datcollversion <> pg_database_collation_actual_version(oid), false)
		from pg_database where datname = current_database()
		union all select 'collation ' || oid::regcollation, $$select 'a' < 'b' collate $$ || oid::regcollation,
		       coalesce(collversion <> pg_collation_actual_version(oid), false)
		from pg_collation where oid in (select refobjid from pg_depend where refclassid = 'pg_collation'::regclass)
		union all select 'dictionary ' || oid::regdictionary, format($$select ts_lexize(%s, 'a')$$, oid), false
		from pg_ts_dict where oid >= 16384 and dicttemplate in (
			select oid from pg_ts_template where tmplname in ('simple', 'synonym', 'ispell', 'unaccent', 'snowball'))`
)

// run repeats the checks until ctx ends. Looking for the known libraries is cheap, so it does that more often.
func (d *databaseChecker) run(ctx context.Context) {
	var last time.Time
	var took time.Duration
	for tasks.Wait(ctx, tasks.Aligned(tasks.UpkeepInterval)) == nil {
		if d.local.State().Phase != durable.Whole || d.local.IsObserver() {
			continue
		}
		interval := databaseInterval
		if d.report() || d.local.Conditions().Reason(shard.Unfit) != "" {
			interval = faultyDatabaseInterval
		}
		if start := time.Now(); start.Sub(last) >= max(interval, databaseShare*took) && d.local.IsHealthy() {
			d.checkAll(ctx)
			d.checkWrite()
			last, took = time.Now(), time.Since(start)
			took = min(took, maxDatabasePause/databaseShare)
		}
	}
}

// checkWrite syncs a write on the disks of the data and of the WAL. It may wait for a disk that hangs.
func (d *databaseChecker) checkWrite() {
	s := d.local.Server()
	err := cmp.Or(disk.CheckWrite(s.Data), disk.CheckWrite(s.Path("pg_wal")))
	if err == nil || d.local.Dirs().DataIsGone() {
		d.local.Warnings().Clear(local.TopicWrite)
		return
	}
	d.local.Warnings().Set(local.TopicWrite, "a test write has failed: "+d.local.DescribeWriteError(err))
}

// checkAll checks the databases until ctx ends: first the faulty ones, and then those that have waited longest. A
// database keeps its previous result if a lock or the load prevents its check.
func (d *databaseChecker) checkAll(ctx context.Context) {
	names, err := d.checkServer(ctx)
	if err != nil { // the inspector reports a server that cannot be queried
		return
	}
	d.mu.Lock()
	maps.DeleteFunc(d.databases, func(name string, _ databaseResult) bool {
		return name != "" && !slices.Contains(names, name)
	})
	slices.SortFunc(names, func(a, b string) int {
		x, y := d.databases[a], d.databases[b]
		return cmp.Or(strings.Compare(y.problem, x.problem), x.triedAt.Compare(y.triedAt))
	})
	d.mu.Unlock()
	for _, name := range names {
		if ctx.Err() != nil {
			break
		}
		result, err := d.checkDatabase(ctx, name)
		d.mu.Lock()
		if err != nil {
			result = d.databases[name]
		}
		result.triedAt = time.Now()
		d.databases[name] = result
		d.loginAt = time.Now()
		d.mu.Unlock()
	}
	d.checkLinkage(ctx)
	d.report()
}

// checkServer checks what belongs to no database, and returns the names of the databases.
func (d *databaseChecker) checkServer(ctx context.Context) (names []string, _ error) {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	conn, err := d.local.Dialer().ConnectWithLockTimeout(ctx)
	if err != nil {
		return nil, err
	}
	defer conn.Close(ctx)
	var libDir string
	const sql = "select array(" + sqlOpenDatabases + "), setting from pg_config where name = 'PKGLIBDIR'"
	err = conn.QueryRow(ctx, sql).Scan(&names, &libDir)
	settings, settingsErr := session.ReadFileSettings(ctx, conn)
	libraries, librariesErr := session.QueryAll[library](ctx, conn, sqlSharedLibraries)
	if err := errors.Join(err, settingsErr, librariesErr); err != nil {
		return nil, err
	}
	expiry := settings.CheckExpiry(d.local.Server(), time.Now())
	d.mu.Lock()
	defer d.mu.Unlock()
	d.settings, d.libDir = settings, libDir
	d.databases[""] = databaseResult{problem: expiry, libraries: libraries}
	return names, nil
}

// checkDatabase returns an error if the check is inconclusive.
func (d *databaseChecker) checkDatabase(ctx context.Context, name string) (result databaseResult, _ error) {
	ctx, cancel := context.WithTimeout(ctx, server.InspectTimeout)
	defer cancel()
	d.mu.Lock()
	d.loginAt = time.Now()
	d.mu.Unlock()
	dialer, option := d.local.Dialer(), "dbname="+session.QuoteOption(name)
	err := dialer.LoginAsClient(ctx, dialer.LocalConninfo(d.local.Server().ReadPIDFile())+" "+option)
	if isFault(err) {
		result.problem = fmt.Sprintf("database %s refuses logins: %s", name, loginReason(err))
		if !d.local.State().IsPrimary() {
			result.problem += ": if the cause is in this copy's files, run " + d.local.RebuildCommand()
		}
		return result, nil
	}
	conn, err := dialer.Connect(ctx, option, fmt.Sprint("lock_timeout=", session.LockTimeout.Milliseconds()))
	if err != nil {
		return result, err
	}
	defer conn.Close(ctx)
	result.libraries, err = session.QueryAll[library](ctx, conn, sqlLibraries)
	if err == nil {
		result.problem, err = tryLocalObjects(ctx, conn)
	}
	if isFault(err) {
		result.problem, err = loginReason(err), nil
	}
	if result.problem != "" {
		result.problem = fmt.Sprintf("in database %s, %s", name, result.problem)
	}
	return result, err
}

// tryLocalObjects returns the first collation or dictionary that does not work here, or "".
func tryLocalObjects(ctx context.Context, conn *pgx.Conn) (problem string, _ error) {
	objects, err := session.QueryAll[struct {
		Name, Use  string
		HasChanged bool
	}](ctx, conn, sqlLocalObjects)
	for _, o := range objects {
		if o.HasChanged {
			return o.Name + " has another version on this machine, so indexes may give wrong results: " +
				"install the same locales everywhere, and if this warning stays, reindex and refresh the version", nil
		}
		if _, err := conn.Exec(ctx, o.Use); isFault(err) {
			return o.Name + " fails: " + loginReason(err) + ": install its locale or its files", nil
		} else if err != nil {
			return "", err
		}
	}
	return "", err
}

// isFault reports whether the server has answered with an error that clients would get too, and that lasts.
func isFault(err error) bool {
	e, answered := errors.AsType[*pgconn.PgError](err)
	if !answered {
		return false
	}
	if e.Code == session.UnknownDatabase { // the detail says that its directory is missing, unless it was just dropped
		return strings.Contains(e.Detail, "subdirectory")
	}
	// These classes of SQLSTATE concern the agent's role, conflicts, concurrent DDL, the load, locks and shutdowns.
	return !slices.Contains([]string{"28", "40", "42", "53", "55", "57"}, e.Code[:min(2, len(e.Code))])
}

// checkLinkage finds the libraries that exist, but could not be loaded.
func (d *databaseChecker) checkLinkage(ctx context.Context) {
	linkage := map[string]string{}
	for _, path := range d.findLibraries() {
		if _, isChecked := linkage[path]; !isChecked && path != "" {
			linkage[path] = d.local.Server().CheckLinkage(ctx, path)
		}
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if ctx.Err() == nil {
		d.linkage = linkage
	}
}

// findLibraries returns the path of each library, or "" if it is missing. It uses one entry for each name.
func (d *databaseChecker) findLibraries() map[library]string {
	d.mu.Lock()
	users := map[string]string{}
	for _, result := range d.databases {
		for _, l := range result.libraries {
			users[l.Name] = max(users[l.Name], l.NeededBy)
		}
	}
	settings, libDir := d.settings, d.libDir
	d.mu.Unlock()
	paths := map[library]string{}
	for name, user := range users {
		paths[library{name, user}] = settings.FindLibrary(d.local.Server(), libDir, name)
	}
	return paths
}

// report updates the warnings, and reports whether there is one.
func (d *databaseChecker) report() bool {
	problems := map[string]string{} // by subject, which is the same on all machines
	paths := d.findLibraries()
	d.mu.Lock()
	for l, path := range paths {
		if path == "" {
			problems["library "+l.Name] = fmt.Sprintf("the library %q of %s is not installed: install it",
				l.Name, l.NeededBy)
		} else if cause := d.linkage[path]; cause != "" {
			problems["library "+l.Name] = fmt.Sprintf("the library %s of %s %s: install it again, with what it needs",
				path, l.NeededBy, cause)
		}
	}
	for name, result := range d.databases {
		if result.problem != "" {
			problems["database "+name] = result.problem
		}
	}
	d.faults = slices.Sorted(maps.Keys(problems))
	var own, shared []string
	for _, subject := range d.faults {
		if d.local.State().IsPrimary() || slices.Contains(d.ofPrimary, subject) {
			shared = append(shared, problems[subject])
		} else {
			own = append(own, problems[subject])
		}
	}
	d.mu.Unlock()
	d.local.Warnings().Set(local.TopicDatabases, summarize(own))
	d.local.Warnings().Set(local.TopicPrimaryDatabases, summarize(shared))
	return len(problems) > 0
}

func summarize(problems []string) string {
	if more := len(problems) - maxNamedProblems; more > 0 {
		problems = append(problems[:maxNamedProblems], fmt.Sprintf("and %d more", more))
	}
	return strings.Join(problems, "; ")
}

// presentFaults returns the subjects of the problems. The caller must not change them.
func (d *databaseChecker) presentFaults() []string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.faults
}

// setPrimaryFaults records the primary's presentFaults.
func (d *databaseChecker) setPrimaryFaults(subjects []string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.ofPrimary = subjects
}

// hasJustLoggedIn reports whether the server's statistics may have new sessions of these checks.
func (d *databaseChecker) hasJustLoggedIn() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return time.Since(d.loginAt) < statisticsDelay
}
