package conf

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
)

// Settings
//
// The agent writes its parameters to postgresql.auto.conf. The server reads that file last, wherever its other files
// are, and however it was started. So the same code manages every server, whether the agent created it, the agent
// adopted it, or an operator restarted it. Other entries of the file are kept.

// NoStandby is the synchronous_standby_names of a server while it is a standby. No connection has this name, so nothing
// is acknowledged before the agent has set the rule of the promoted server.
const NoStandby = "cairn_fenced"

// GroupParameter shows local.Role.Group to standbys. It cannot start with "cairn.": the module reserves that prefix,
// and a running server may have an older module.
const GroupParameter = "cairn_agent.group_id"

// ObserversParameter shows local.Role.Observers to standbys.
const ObserversParameter = "cairn_agent.observer_slots"

// FixedParameters are needed for safety or for a fast failover.
var FixedParameters = map[string]string{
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
	GroupParameter, TablespaceParameter, "config_file", "data_directory", "hba_file", "port", "primary_conninfo",
	"primary_slot_name", "synchronous_standby_names", ObserversParameter,
}

// ArchiveParameters belong to the agent if Config.Backup is set.
var ArchiveParameters = []string{"archive_command", "archive_library", "archive_mode"}

var (
	parameterName = regexp.MustCompile(`^[a-zA-Z_]\w*(\.\w+)*$`)
	parameterLine = regexp.MustCompile(`^\s*([\w.]+)\s*=`)
	// RejectedParameter finds the reason in the output of a server that rejects its settings.
	RejectedParameter = regexp.MustCompile(`LOG: (.*?)(?: in file "| \d{4}-\d\d-\d\d )`)
)

// TablespaceParameter is the server parameter with the path of that socket. GroupParameter explains why the prefix
// is not "cairn.".
const TablespaceParameter = "cairn_agent.tablespace_check"

// StandbyLimits are the parameters that must not be lower on a standby than on its primary, with their defaults and
// their names in the control data.
var StandbyLimits = []struct {
	Name, Control string
	ByDefault     int
}{
	{"max_connections", "max_connections setting", 100},
	{"max_locks_per_transaction", "max_locks_per_xact setting", 64},
	{"max_prepared_transactions", "max_prepared_xacts setting", 0},
	{"max_wal_senders", "max_wal_senders setting", 10},
	{"max_worker_processes", "max_worker_processes setting", 8},
}

// Validate refuses the parameters that the agent sets itself, and those that would break the file's syntax.
func (s *Settings) Validate() error {
	var errs []error
	for _, name := range slices.Sorted(maps.Keys(s.Parameters)) {
		if err := checkParameter(name, s.Parameters[name]); err != nil {
			errs = append(errs, fmt.Errorf("parameters: %w", err))
		}
	}
	return errors.Join(errs...)
}

func checkParameter(name, value string) error {
	lower := strings.ToLower(name)
	if _, fixed := FixedParameters[lower]; fixed || slices.Contains(roleParameters, lower) ||
		strings.HasPrefix(lower, "cairn.") || strings.HasPrefix(lower, "recovery_target") {
		return fmt.Errorf("%s is set by the agent: remove it", name)
	}
	if !parameterName.MatchString(name) || strings.HasPrefix(lower, "include") ||
		strings.ContainsAny(value, "\r\n\x00") {
		return fmt.Errorf("%q is not a name with a value on one line", name)
	}
	return nil
}

// CheckParameters lets one version of PostgreSQL parse the parameters.
func CheckParameters(ctx context.Context, p server.Programs, s *Settings) error {
	dir, err := datadir.MakeScratch("", "postgres")
	if err != nil {
		return err
	}
	defer datadir.RemoveScratch(dir)
	for name, content := range map[string]string{
		"postgresql.conf":      FormatParameters(s.Parameters),
		"postgresql.auto.conf": "",
	} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600); err != nil {
			return err
		}
	}
	if _, err := (server.Server{Bin: p.Bin}).Run(ctx, "postgres", "-C", "port", "-D", dir); err != nil {
		if m := RejectedParameter.FindStringSubmatch(server.StderrOf(err)); m != nil {
			err = errors.New(m[1])
		}
		return fmt.Errorf("parameters: %w", err)
	}
	return nil
}

// WithManagedList adds the parameter that lists all names in p, including its own.
func WithManagedList(p map[string]string) map[string]string {
	p["cairn.managed"] = ""
	p["cairn.managed"] = strings.Join(slices.Sorted(maps.Keys(p)), ",")
	return p
}

// ReleasedParameters reduces the agent's parameters to those that a server needs to continue without the agent.
// cairn.managed still lists them, so that the operator can reset them, and a later adoption replaces them.
func ReleasedParameters(p map[string]string) map[string]string {
	for _, name := range []string{GroupParameter, "cairn.epoch", "restart_after_crash", "restore_command"} {
		delete(p, name)
	}
	// Removing the rule could bring back one from before the adoption, which names standbys that no longer exist.
	if rule := p["synchronous_standby_names"]; rule == NoStandby || rule == SelfName {
		p["synchronous_standby_names"] = ""
	}
	return WithManagedList(p)
}

// PlainArchiveCommand returns the archive_command with which the parameters make a primary archive, or "".
func (s *Settings) PlainArchiveCommand() string {
	f := FileSettings{Values: s.Parameters}
	if !f.isOn("archive_mode") || f.Get("archive_mode") == "always" || f.Get("archive_library") != "" {
		return ""
	}
	return f.Get("archive_command")
}
