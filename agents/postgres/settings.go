package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/cairndb/cairn/shard"
)

// Settings
//
// The agent writes its parameters to postgresql.auto.conf. The server reads that file last, wherever its other files
// are, and however it was started. So the same code manages every server, whether the agent created it, the agent
// adopted it, or an operator restarted it. Other entries of the file are kept.

// role is the part of a server's settings that depends on its place in the shard.
type role struct {
	group uint64      // shard.Copy.GroupID; only on a primary
	epoch shard.Epoch // only on a primary
	rule  string      // synchronous_standby_names of a primary

	observers string // the slots of a primary's observers, separated by commas

	keepsWAL bool // a former primary shuts down, and its checkpoint must not remove the WAL that a rewind needs

	primary    string // endpoint that a standby streams from; empty: it is fenced
	name, slot string // the application_name and the replication slot with which the standby streams
}

// noStandby is the synchronous_standby_names of a server while it is a standby. No connection has this name, so nothing
// is acknowledged before the agent has set the rule of the promoted server.
const noStandby = "cairn_fenced"

// groupParameter shows role.group to standbys. It cannot start with "cairn.": the module reserves that prefix, and a
// running server may have an older module.
const groupParameter = "cairn_agent.group_id"

// observersParameter shows role.observers to standbys.
const observersParameter = "cairn_agent.observer_slots"

// fixedParameters are needed for safety or for a fast failover.
var fixedParameters = map[string]string{
	"full_page_writes":            "on",
	"hot_standby":                 "on",
	"recovery_min_apply_delay":    "0",
	"recovery_target_timeline":    "latest",
	"restart_after_crash":         "off", // a restart ends the epoch
	"restore_command":             "",    // a fenced standby must not read the archive of its former primary
	"wal_log_hints":               "on",  // for pg_rewind
	"wal_retrieve_retry_interval": "200ms",
}

// roleParameters are the other parameters that Settings cannot contain.
var roleParameters = []string{
	groupParameter, tablespaceParameter, "config_file", "data_directory", "hba_file", "port", "primary_conninfo",
	"primary_slot_name", "synchronous_standby_names", observersParameter,
}

// archiveParameters belong to the agent if Config.Backup is set.
var archiveParameters = []string{"archive_command", "archive_library", "archive_mode"}

var (
	parameterName     = regexp.MustCompile(`^[a-zA-Z_]\w*(\.\w+)*$`)
	parameterLine     = regexp.MustCompile(`^\s*([\w.]+)\s*=\s*(.*?)\s*$`)
	rejectedParameter = regexp.MustCompile(`LOG: (.*?)(?: in file "| \d{4}-\d\d-\d\d )`)
	hbaBlock          = regexp.MustCompile(`(?s)# BEGIN cairn-postgres.*?# END cairn-postgres\n`)
)

func (s *Settings) validate() error {
	var errs []error
	for _, name := range slices.Sorted(maps.Keys(s.Parameters)) {
		lower := strings.ToLower(name)
		if _, fixed := fixedParameters[lower]; fixed || slices.Contains(roleParameters, lower) ||
			strings.HasPrefix(lower, "cairn.") ||
			strings.HasPrefix(lower, "recovery_target") {
			errs = append(errs, fmt.Errorf("parameters: %s is set by the agent: remove it", name))
		} else if !parameterName.MatchString(name) || strings.HasPrefix(lower, "include") ||
			strings.ContainsAny(s.Parameters[name], "\r\n\x00") {
			errs = append(errs, fmt.Errorf("parameters: %q is not a name with a value on one line", name))
		}
	}
	return errors.Join(errs...)
}

// Reload replaces the settings of the configuration file. Those of the document still take precedence. If PostgreSQL
// rejects the result, nothing changes. If a parameter needs a restart, the standbys restart later, one at a time, and a
// primary at its next hand-over.
func (a *Agent) Reload(ctx context.Context, file Settings) error {
	if err := file.validate(); err != nil {
		return err
	}
	present, unlock := a.settings.lock()
	defer unlock()
	return a.apply(ctx, present, layers{file: file, document: present.document})
}

// apply makes all servers of this node use new settings, or none of them. The caller has locked present.
func (a *Agent) apply(ctx context.Context, present *layers, next layers) (err error) {
	s := next.merged()
	if err := a.checkSettings(ctx, s); err != nil {
		return err
	}
	previous := a.settings.Load()
	a.settings.Store(s)
	servers := slices.DeleteFunc(a.allCopies(), func(m *managedCopy) bool {
		st := m.local.state.Load()
		return !st.hasData() || st.Paused || st.Released
	})
	defer func() {
		if err != nil {
			a.settings.Store(previous)
			for _, m := range servers {
				err = errors.Join(err, m.local.reconfigure())
			}
		}
	}()
	for _, m := range servers {
		if err = m.local.reconfigure(); err == nil && m.local.isHealthy() { // unhealthy servers may be starting or stopping
			err = m.watcher.checkReload(ctx)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", m.local.name(), err)
		}
	}
	if err := a.writeDocument(next.document); err != nil {
		return err
	}
	for _, m := range servers {
		m.local.observed.update(func(o *observation) { o.starts = 0 }) // the new settings may let a failing server start
	}
	*present = next
	return nil
}

// checkSettings lets each version of PostgreSQL that is in use parse the parameters.
func (a *Agent) checkSettings(ctx context.Context, s *Settings) error {
	for name := range s.Parameters {
		if a.cfg.Backup != nil && slices.Contains(archiveParameters, strings.ToLower(name)) {
			return fmt.Errorf("parameters: %s is set by the section backup: remove it", name)
		}
	}
	versions, err := a.programsInUse(ctx)
	if err != nil {
		return err
	}
	for _, p := range versions {
		if err := checkParameters(ctx, p, s); err != nil {
			return err
		}
	}
	return nil
}

// checkParameters lets one version of PostgreSQL parse the parameters.
func checkParameters(ctx context.Context, p programs, s *Settings) error {
	dir, err := os.MkdirTemp("", "cairn-postgres")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	for name, content := range map[string]string{
		"postgresql.conf":      formatParameters(s.Parameters),
		"postgresql.auto.conf": "",
	} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600); err != nil {
			return err
		}
	}
	if _, err := (server{bin: p.bin}).run(ctx, "postgres", "-C", "port", "-D", dir); err != nil {
		if m := rejectedParameter.FindStringSubmatch(stderrOf(err)); m != nil {
			err = errors.New(m[1])
		}
		return fmt.Errorf("parameters: %w", err)
	}
	return nil
}

func (in *instance) isHealthy() bool {
	return in.leadership.Load() != nil || in.observed.load().streaming
}

// checkReload reloads the server, and returns an error if the server rejects a pg_hba rule or the parameter of an
// extension. checkSettings cannot detect either. If the server does not answer, the error is shard.ErrBusy.
func (w *watcher) checkReload(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	conn, err := w.local.dialer.connectReloaded(ctx)
	if err != nil {
		return fmt.Errorf("%w: %w", shard.ErrBusy, err)
	}
	defer conn.Close(ctx)
	var problem string
	if err := conn.QueryRow(ctx, `
		select coalesce((select 'pg_hba: ' || min(error) from pg_hba_file_rules),
		                (select format('parameters: invalid value for parameter "%s"', min(f.name))
		                 from pg_file_settings f join pg_settings s on lower(s.name) = f.name
		                 where error is not null and context <> 'postmaster' and f.name = any($1)
		                 having count(*) > 0), '')`,
		slices.Collect(maps.Keys(w.local.settings.Load().Parameters))).Scan(&problem); err != nil {
		return fmt.Errorf("%w: %w", shard.ErrBusy, err)
	} else if problem != "" {
		return errors.New(problem)
	}
	return nil
}

// configure sets the server's role, and reloads the server if its files have changed.
func (in *instance) configure(r role) error {
	in.files.Lock()
	in.role = &r
	in.files.Unlock()
	return in.reconfigure()
}

// hasRole reports whether the server's files are known to have been written for a role.
func (in *instance) hasRole(r role) bool {
	in.files.Lock()
	defer in.files.Unlock()
	return in.role != nil && *in.role == r && in.written != nil
}

// admitAgents writes the agent's rules to the pg_hba.conf of a server that it does not manage yet.
func (in *instance) admitAgents(hbaFile string) error {
	in.files.Lock()
	defer in.files.Unlock()
	_, err := in.writeHBA(hbaFile)
	return err
}

// reconfigure writes the files for the present role, settings and state. If a user has changed a parameter that
// the agent manages, that change is reverted.
func (in *instance) reconfigure() error {
	in.files.Lock()
	defer in.files.Unlock()
	if in.role == nil {
		return nil
	}
	st := in.state.Load()
	if err := in.dialer.writePassfile(in.role.primary); err != nil {
		return err
	}
	hbaChanged, err := in.writeHBA(st.HBAFile)
	if err != nil {
		return err
	}
	changed, err := in.writeParameters(in.parameters(*in.role, st))
	if changed || hbaChanged {
		in.server.signal(syscall.SIGHUP)
	}
	return err
}

// parameters returns all parameters that the agent manages.
func (in *instance) parameters(r role, st *state) map[string]string {
	p := map[string]string{ // defaults
		"hot_standby_feedback":   "on", // keeps the catalog rows that copies of logical slots need
		"max_slot_wal_keep_size": fmt.Sprintf("%dMB", in.machine.diskBytes/slotDiskDivisor>>20),
		// A standby has no slots for the other copies until it is promoted, so this setting retains WAL for them.
		"wal_keep_size":        fmt.Sprintf("%dMB", min(1024, in.machine.diskBytes/slotDiskDivisor/2>>20)),
		"wal_receiver_timeout": "10s",
		"wal_sender_timeout":   "10s",
	}
	p["update_process_title"] = "on" // shows that a login waits for a lock
	p["listen_addresses"], p["unix_socket_directories"] = in.host, in.cfg.Directory
	if st.Adopted != 0 {
		p["listen_addresses"], p["unix_socket_directories"] = st.Addresses, st.Sockets
		// An empty value means that the adopted server's own configuration files set the parameter.
		maps.DeleteFunc(p, func(_, value string) bool { return value == "" })
	}
	if len(in.virtualIPs()) > 0 {
		p["listen_addresses"] = "*" // see listensOnAll
	}
	maps.Copy(p, in.settings.Load().Parameters)
	maps.Copy(p, fixedParameters)
	in.setArchiveParameters(p, st)
	if in.cfg.RestoreFrom != nil { // the backup's postgresql.conf may have the archive_command of the original
		p["archive_mode"], p["archive_command"], p["archive_cleanup_command"] = "off", "", ""
		p["max_logical_replication_workers"] = "0" // a subscription would take the changes from the original's slot
	}
	if in.wantsDelay() {
		p["hot_standby_feedback"] = "off" // see startDelay
	}
	if st.Delayed {
		p["recovery_min_apply_delay"] = fmt.Sprint(in.cfg.ReplayDelay.Milliseconds())
		p["wal_retrieve_retry_interval"] = fmt.Sprint(delayedRetryInterval.Milliseconds())
	}
	if r.keepsWAL {
		p["wal_keep_size"], p["max_slot_wal_keep_size"] = "1TB", "-1"
	}
	p["port"], p["synchronous_standby_names"] = fmt.Sprint(in.port), noStandby
	p["primary_conninfo"], p["primary_slot_name"] = "", r.slot
	if r.primary != "" {
		p["primary_conninfo"] = in.dialer.conninfo(r.primary, r.name, in.dialer.passfile())
	}
	p[groupParameter], p["cairn.epoch"] = "", ""
	if r.epoch != 0 {
		p[groupParameter], p["cairn.epoch"] = fmt.Sprint(r.group), fmt.Sprint(r.epoch)
		p["synchronous_standby_names"] = r.rule
	}
	if st.Released {
		return releasedParameters(p)
	}
	if version := in.server.programs(); version.module != "" {
		p["shared_preload_libraries"] = version.withModule(p["shared_preload_libraries"])
	}
	p[observersParameter] = r.observers
	p["cairn.lease_file"] = in.cfg.Socket() + ".lease"
	p["cairn.shard"], p["cairn.unverified"] = fmt.Sprint(in.id), fmt.Sprint(st.Unverified)
	p[tablespaceParameter] = in.moduleSocket()
	return withManagedList(p)
}

// withManagedList adds the parameter that lists all names in p, including its own.
func withManagedList(p map[string]string) map[string]string {
	p["cairn.managed"] = ""
	p["cairn.managed"] = strings.Join(slices.Sorted(maps.Keys(p)), ",")
	return p
}

// writeHBA puts the agent's rules and those of Settings at the top of pg_hba.conf. An empty path means the file in the
// data directory. in.files is held.
func (in *instance) writeHBA(path string) (changed bool, err error) {
	path = cmp.Or(path, in.server.path("pg_hba.conf"))
	old, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return false, err
	}
	rules := in.machine.hbaRules(in.settings.Load())
	// in.written is nil if the agent has replaced the files since it wrote them.
	if found := hbaBlock.FindString(string(old)); in.written != nil && found != "" && found != in.writtenRules {
		in.warnings.setTemporarily(topicRules, "reverted a change of pg_hba.conf in the agent's block: "+
			"add rules below it, or to pg_hba in the agent's file")
	}
	withRules := func(old string) string { return rules + hbaBlock.ReplaceAllString(old, "") }
	if withRules(string(old)) != string(old) {
		changed, err = editFile(path, true /* urgent */, withRules)
	}
	if err == nil {
		in.writtenRules = rules
	}
	return changed, err
}

// hbaRules returns the agent's block of pg_hba.conf.
func (m *machine) hbaRules(s *Settings) string {
	kind := "host"
	if m.cfg.RequireTLS {
		kind = "hostssl"
	}
	return strings.Join(slices.Concat([]string{
		"# BEGIN cairn-postgres: change these rules in its configuration file",
		fmt.Sprintf("local all,replication %q peer", m.account.superuser),
		// Fencing relies on this rule asking for a password: see writePassfile.
		fmt.Sprintf("%s all,replication %s %s scram-sha-256", kind, agentRole, m.cfg.Peers),
		fmt.Sprintf("host all,replication %s all reject", agentRole),
	}, s.HBA, []string{"# END cairn-postgres\n"}), "\n")
}
