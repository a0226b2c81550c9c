package local

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Role is the part of a server's settings that depends on its place in the shard.
type Role struct {
	Group uint64      // shard.Copy.GroupID; only on a primary
	Epoch shard.Epoch // only on a primary
	Rule  string      // synchronous_standby_names of a primary

	Observers string // the slots of a primary's observers, separated by commas

	keepsWAL bool // a former primary shuts down, and its checkpoint must not remove the WAL that a rewind needs

	Primary    string // endpoint that a standby streams from; empty: it is fenced
	Addresses  string // session.Dialer.AddressOptions for Primary
	Name, Slot string // the application_name and the replication slot with which the standby streams
}

var hbaBlock = regexp.MustCompile(`(?s)# BEGIN cairn-postgres.*?# END cairn-postgres\n`)

// Configure sets the server's role, and reloads the server if its files have changed.
func (in *Instance) Configure(r Role) error {
	st := in.State()
	assert.Debug(r.Epoch == 0 || r.Epoch == st.Attached, "a server gets a primary's role that the state does not have")
	assert.Debug(r.Primary == "" || st.Attached == st.Epoch || st.Released, "a fenced server may stream")
	in.files.Lock()
	in.role = &r
	in.files.Unlock()
	return in.Reconfigure()
}

// HasRole reports whether the server's files are known to have been written for a role.
func (in *Instance) HasRole(r Role) bool {
	in.files.Lock()
	defer in.files.Unlock()
	return in.role != nil && *in.role == r && in.written != nil
}

// AdmitAgents writes the agent's rules to the pg_hba.conf of a server that it does not manage yet.
func (in *Instance) AdmitAgents(hbaFile string) error {
	in.files.Lock()
	defer in.files.Unlock()
	_, err := in.writeHBA(hbaFile)
	return err
}

// Reconfigure writes the files for the present role, settings and state. If a user has changed a parameter that
// the agent manages, that change is reverted.
func (in *Instance) Reconfigure() error {
	in.files.Lock()
	defer in.files.Unlock()
	if in.role == nil {
		return nil
	}
	st := in.State()
	if err := in.dialer.AdmitReceiver(in.role.Primary); err != nil {
		return err
	}
	hbaChanged, err := in.writeHBA(st.HBAFile)
	if err != nil {
		return err
	}
	changed, err := in.writeParameters(in.Parameters(*in.role, st))
	if changed || hbaChanged {
		in.server.Signal(syscall.SIGHUP)
	}
	return err
}

// Parameters returns all parameters that the agent manages.
func (in *Instance) Parameters(r Role, st durable.State) map[string]string {
	p := map[string]string{ // defaults
		"hot_standby_feedback":   "on", // keeps the catalog rows that copies of logical slots need
		"max_slot_wal_keep_size": fmt.Sprintf("%dMB", in.machine.DiskBytes/SlotDiskDivisor>>20),
		// A standby has no slots for the other copies until it is promoted, so this setting retains WAL for them.
		"wal_keep_size":        fmt.Sprintf("%dMB", min(1024, in.machine.DiskBytes/SlotDiskDivisor/2>>20)),
		"wal_receiver_timeout": "10s",
		"wal_sender_timeout":   "10s",
	}
	p["update_process_title"] = "on" // shows that a login waits for a lock
	p["listen_addresses"], p["unix_socket_directories"] = in.host, in.machine.Cfg.Directory
	if st.Adopted != 0 {
		p["listen_addresses"], p["unix_socket_directories"] = st.Addresses, st.Sockets
		// An empty value means that the adopted server's own configuration files set the parameter.
		maps.DeleteFunc(p, func(_, value string) bool { return value == "" })
	}
	if len(in.VirtualIPs()) > 0 {
		p["listen_addresses"] = "*" // see checks.listensOnAll
	}
	settings := in.machine.Settings.Load()
	maps.Copy(p, sizedParameters(st))
	maps.Copy(p, settings.Parameters)
	maps.Copy(p, in.machine.Cfg.TLSParameters(settings))
	maps.Copy(p, conf.FixedParameters)
	in.setArchiveParameters(p, st)
	if in.machine.Cfg.RestoreFrom != nil { // the backup's postgresql.conf may have the archive_command of the original
		p["archive_mode"], p["archive_command"], p["archive_cleanup_command"] = "off", "", ""
		p["max_logical_replication_workers"] = "0" // a subscription would take the changes from the original's slot
	}
	if in.WantsDelay() {
		p["hot_standby_feedback"] = "off" // see startDelay
	}
	if st.Delayed {
		p["recovery_min_apply_delay"] = fmt.Sprint(in.machine.Cfg.ReplayDelay.Milliseconds())
		p["wal_retrieve_retry_interval"] = fmt.Sprint(delayedRetryInterval.Milliseconds())
	}
	if r.keepsWAL {
		p["wal_keep_size"], p["max_slot_wal_keep_size"] = "1TB", "-1"
	}
	p["port"], p["synchronous_standby_names"] = fmt.Sprint(in.port), conf.NoStandby
	p["primary_conninfo"], p["primary_slot_name"] = "", r.Slot
	if r.Primary != "" {
		p["primary_conninfo"] = in.dialer.ReceiverConninfo(r.Primary, r.Name)
	}
	if !st.Released { // only an agent keeps the addresses up to date
		p["primary_conninfo"] += r.Addresses
	}
	p[conf.GroupParameter], p["cairn.epoch"] = "", ""
	if r.Epoch != 0 {
		p[conf.GroupParameter], p["cairn.epoch"] = fmt.Sprint(r.Group), fmt.Sprint(r.Epoch)
		p["synchronous_standby_names"] = r.Rule
	}
	if st.Released {
		return conf.ReleasedParameters(p)
	}
	if version := in.server.Programs(); version.Module != "" {
		p["shared_preload_libraries"] = version.WithModule(p["shared_preload_libraries"])
	}
	p[conf.ObserversParameter] = r.Observers
	p["cairn.lease_file"] = in.machine.Cfg.LeaseFile()
	p["cairn.shard"], p["cairn.unverified"] = fmt.Sprint(in.id), fmt.Sprint(st.IsUnverified())
	p[conf.TablespaceParameter] = in.ModuleSocket()
	return conf.WithManagedList(p)
}

// writeHBA puts the agent's rules and those of Settings at the top of pg_hba.conf. An empty path means the file in the
// data directory. in.files is held.
//
// It leaves an empty or missing file alone while the server runs, because another program may be writing it. The server
// keeps its rules meanwhile, even through a reload, but would give them up for a file with only the agent's block.
func (in *Instance) writeHBA(path string) (changed bool, err error) {
	path = cmp.Or(path, in.server.Path("pg_hba.conf"))
	old, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return false, err
	}
	rules := in.machine.HBARules(in.machine.Settings.Load())
	// in.written is nil if the agent has replaced the files since it wrote them.
	if found := hbaBlock.FindString(string(old)); in.written != nil && found != "" && found != in.writtenRules {
		in.WarnOfEvent(TopicRules, "reverted a change of pg_hba.conf in the agent's block: "+
			"add the rule to pg_hba in the declaration, or to pg_hba in the agent's file, whose rules come last")
	}
	in.replacedHBA.read()
	isAbsent := false
	withRules := func(old string) string {
		isAbsent = strings.TrimSpace(old) == "" && in.server.Running()
		if isAbsent {
			return old
		}
		return rules + in.replacedHBA.complete(operatorRules(old))
	}
	if withRules(string(old)) != string(old) {
		changed, err = in.replaceHBA(path, withRules)
	} else if !isAbsent {
		in.replacedHBA.onCompleted()
	}
	if isAbsent {
		in.warnings.Setf(TopicRulesAbsent, "%s is empty or missing, so the server keeps its former rules only until "+
			"it restarts: write your rules to that file, or a comment if you have none", path)
		return false, err
	}
	in.warnings.Clear(TopicRulesAbsent)
	if err == nil {
		in.writtenRules = rules
	}
	return changed, err
}

// replaceHBA edits pg_hba.conf, and follows the former file if another program may still write it. in.files is held.
func (in *Instance) replaceHBA(path string, edit func(old string) string) (changed bool, err error) {
	var former *os.File
	var content string
	changed, err = conf.EditFile(path, true /* urgent */, func(old string) string {
		_ = former.Close()        // from an earlier attempt, or nil
		former, _ = os.Open(path) // nil if the file is missing
		content = old
		return edit(old)
	})
	if !changed {
		_ = former.Close()
		return false, err
	}
	in.replacedHBA.onCompleted()
	in.replacedHBA.follow(former, content)
	return true, err
}

// writeParameters updates conf.AutoFile and conf.PrivateFile. in.files is held.
func (in *Instance) writeParameters(p map[string]string) (changed bool, err error) {
	auto, private, err := conf.AutoConfOf(in.server).ReadBoth()
	if err != nil {
		return false, err
	}
	_, found := conf.StripParameters(conf.ExpandInclude(auto, private), p)
	var tampered []string
	for name, value := range in.written {
		if found[name] != conf.Quote(value) {
			tampered = append(tampered, name)
		}
	}
	ours := conf.FormatParameters(in.machine.portableParameters(p)) + conf.IncludePrivate
	if in.State().Released { // the operator expects one ordinary file
		ours = conf.FormatParameters(p)
	}
	withOurs := func(auto string) string {
		others, _ := conf.StripParameters(conf.ExpandInclude(auto, private), p)
		return others + ours
	}
	// A change that is not urgent only separates the files.
	urgent := private != conf.FormatParameters(p) || len(tampered) > 0 || !maps.Equal(p, in.written)
	if !urgent && withOurs(auto) == auto {
		return false, nil
	}
	unlock, err := conf.AutoConfOf(in.server).Lock(urgent, in.log)
	if errors.Is(err, conf.ErrLocked) { // the next upkeep tries again
		return false, nil
	} else if err != nil {
		return false, err
	}
	defer unlock()
	if changed, err = disk.WriteFile(in.server.Path(conf.PrivateFile), conf.FormatParameters(p)); err != nil {
		return false, err
	}
	autoChanged, err := conf.EditFile(in.server.Path(conf.AutoFile), urgent, withOurs)
	if err != nil {
		return changed, err
	}
	in.written = p
	if len(tampered) > 0 {
		slices.Sort(tampered)
		in.WarnOfEvent(TopicDrift, "reverted a change of "+strings.Join(tampered, ", ")+" in "+conf.AutoFile+
			": set parameters in the declaration or in the agent's file instead")
	}
	return changed || autoChanged, nil
}

// ForgetWritten is called after a clone or a rewind has replaced postgresql.auto.conf, so that the new content is not
// mistaken for a user's ALTER SYSTEM.
func (in *Instance) ForgetWritten() {
	in.files.Lock()
	defer in.files.Unlock()
	in.written = nil
}

// ModuleSocket returns the path of the socket that the module connects to. The path is no longer than that of the
// server's own socket, whose length Config.Validate has checked.
func (in *Instance) ModuleSocket() string {
	return filepath.Join(in.machine.Cfg.Directory, fmt.Sprint(".module.", in.id))
}

// HBARules returns the agent's block of pg_hba.conf.
func (m *Machine) HBARules(s *conf.Settings) string {
	rule := func(kind, network, method string) string {
		return fmt.Sprintf("%s all,replication %s %s %s", kind, server.AgentRole, network, method)
	}
	// Fencing relies on each of these rules asking for a password or a certificate: see AdmitReceiver.
	var agents []string
	switch {
	case s.TLS == conf.TLSOn && m.Cfg.Followers != "":
		agents = []string{rule("hostssl", m.Cfg.Followers, "scram-sha-256"), rule("hostssl", m.Cfg.Peers, "cert")}
	case s.TLS == conf.TLSOn:
		agents = []string{rule("hostssl", m.Cfg.Peers, "cert")}
	case m.Cfg.RequireTLS:
		agents = []string{rule("hostssl", m.Cfg.Peers, "scram-sha-256")}
	default:
		agents = []string{rule("host", m.Cfg.Peers, "scram-sha-256")}
	}
	return strings.Join(slices.Concat([]string{
		"# BEGIN cairn-postgres: change these rules in its configuration file",
		fmt.Sprintf("local all,replication %q peer", m.Account.Superuser),
	}, agents, []string{rule("host", "all", "reject")}, s.HBA, []string{"# END cairn-postgres\n"}), "\n")
}

// portableParameters returns the operator's parameters that a backup keeps. Its recovery needs some of them, such as
// max_connections. cairn.managed lets the agent of a clone tell them from the results of ALTER SYSTEM.
func (m *Machine) portableParameters(managed map[string]string) map[string]string {
	p := map[string]string{"cairn.managed": managed["cairn.managed"]}
	for name, value := range m.Settings.Load().Parameters {
		_, isManaged := managed[name] // the settings may have just changed
		if isManaged && !conf.IsMachineParameter(name) && name != "ssl" {
			p[name] = value
		}
	}
	p["synchronous_standby_names"] = "" // the postgresql.conf of an adopted server may set both parameters
	if managed["archive_mode"] != "" {
		p["archive_mode"] = "off"
	}
	return p
}

// ParseConfigFiles finds the same mistakes as session.CheckConfigFiles, but runs the postgres program instead of a
// query.
func (in *Instance) ParseConfigFiles(ctx context.Context) error {
	args := append([]string{"-C", "port", "-D", in.server.Data}, in.ConfigOption()...)
	_, err := in.server.Run(ctx, "postgres", args...)
	if problem := rejectedFiles.FindString(server.StderrOf(err)); problem != "" {
		return fmt.Errorf("PostgreSQL cannot reload its configuration: %s", problem)
	}
	return nil
}

// ParseSettings returns why PostgreSQL rejects the server's configuration files, or "".
func (in *Instance) ParseSettings(ctx context.Context, conn *pgx.Conn) (string, error) {
	args := append([]string{"-C", "port", "-D", in.server.Data}, in.ConfigOption()...)
	_, err := in.server.Run(ctx, "postgres", args...)
	if exit, ok := errors.AsType[*exec.ExitError](err); !ok || !exit.Exited() {
		return "", err
	}
	if err := session.CheckConfigFiles(ctx, conn); err != nil && !session.IsInterrupted(ctx, conn) {
		return err.Error(), nil // this error has the line number
	}
	if m := conf.RejectedParameter.FindStringSubmatch(server.StderrOf(err)); m != nil {
		return "the server would not start: " + m[1], nil
	}
	return "the server would not start: " + err.Error(), nil
}
