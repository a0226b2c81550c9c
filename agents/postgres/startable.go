package postgres

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/cairndb/cairn/shard"
)

// fileSettings are the parameters with which a server would start now. They may differ from the running ones.
type fileSettings struct {
	values map[string]string // by name in lower case
	errors string            // the errors in pg_file_settings, which include values that only need a restart

	overriddenDelay bool // the agent's value replaces a recovery_min_apply_delay
}

// parameterDefaults has PostgreSQL's defaults for the parameters that the checks read. Empty defaults are omitted.
var parameterDefaults = map[string]string{
	"archive_mode": "off", "default_transaction_read_only": "off", "dynamic_library_path": "$libdir",
	"max_connections": "100", "max_replication_slots": "10", "max_wal_senders": "10", "ssl": "off",
	"ssl_cert_file": "server.crt", "ssl_key_file": "server.key", "wal_level": "replica",
}

// fileChecker finds out whether a running server would start again with its present files, and could then lead. The
// zero value is ready for use.
type fileChecker struct {
	parsed, rejection string // the fileSettings.errors at the last call of parseSettings, and that call's result
	libDir            string
}

// check returns the first reason why the server could not start or lead, or "". members may be nil.
func (c *fileChecker) check(ctx context.Context, in *instance, conn *pgx.Conn, members []shard.Member) (string, error) {
	f, err := readFileSettings(ctx, conn)
	if err != nil {
		return "", err
	}
	if f.overriddenDelay && !in.state.Load().Delayed {
		in.warnings.setf(topicDelay, "recovery_min_apply_delay has no effect, because every copy must be able to take over: "+
			"remove it, and set replay_delay for the agent of an observer")
	} else {
		in.warnings.clear(topicDelay)
	}
	if f.errors != c.parsed {
		c.rejection, err = in.parseSettings(ctx, conn)
		if err != nil {
			return "", err
		}
		c.parsed = f.errors
	}
	if c.libDir == "" {
		err := conn.QueryRow(ctx, "select setting from pg_config where name = 'PKGLIBDIR'").Scan(&c.libDir)
		if err != nil {
			return "", err
		}
	}
	var userSlots int
	if err := conn.QueryRow(ctx, "select count(*) from pg_replication_slots where slot_name !~ $1 and not temporary",
		slotPattern).Scan(&userSlots); err != nil {
		return "", err
	}
	rules, err := checkRules(ctx, conn)
	return cmp.Or(c.rejection, rules, in.server.checkInstallation(), f.checkLibraries(in.server, c.libDir),
		f.checkTLS(in.server, in.cfg.RequireTLS), f.checkReplication(members, userSlots)), err
}

func readFileSettings(ctx context.Context, conn *pgx.Conn) (fileSettings, error) {
	rows, err := queryAll[struct{ Name, Value, Error string }](ctx, conn, `
		select coalesce(lower(name), ''), coalesce(setting, ''), coalesce(error, '')
		from pg_file_settings order by seqno`)
	f := fileSettings{values: map[string]string{}}
	for _, r := range rows {
		f.values[r.Name] = r.Value
		if r.Error != "" {
			f.errors += fmt.Sprintln(r)
		}
		if r.Name == "recovery_min_apply_delay" && strings.ContainsAny(r.Value, "123456789") {
			f.overriddenDelay = true
		}
	}
	return f, err
}

func (f fileSettings) get(name string) string {
	if value, set := f.values[name]; set {
		return value
	}
	return parameterDefaults[name]
}

func (f fileSettings) isOn(name string) bool {
	return slices.Contains([]string{"on", "true", "t", "yes", "y", "1", "always"}, strings.ToLower(f.get(name)))
}

// isBelow is false for a value that is not a plain number.
func (f fileSettings) isBelow(name string, limit int) bool {
	n, err := strconv.ParseInt(f.get(name), 0, 0)
	return err == nil && int(n) < limit
}

func (f fileSettings) list(name string) (items []string) {
	for item := range strings.SplitSeq(f.get(name), ",") {
		item = strings.Trim(item, " \t\"")
		if item != "" {
			items = append(items, item)
		}
	}
	return items
}

// parseSettings returns why PostgreSQL rejects the server's configuration files, or "".
func (in *instance) parseSettings(ctx context.Context, conn *pgx.Conn) (string, error) {
	args := append([]string{"-C", "port", "-D", in.server.data}, in.configOption()...)
	_, err := in.server.run(ctx, "postgres", args...)
	if exit, ok := errors.AsType[*exec.ExitError](err); !ok || !exit.Exited() {
		return "", err
	}
	if err := checkConfigFiles(ctx, conn); err != nil && !conn.IsClosed() { // this error has the line number
		return err.Error(), nil
	}
	if m := rejectedParameter.FindStringSubmatch(stderrOf(err)); m != nil {
		return "the server would not start: " + m[1], nil
	}
	return "the server would not start: " + err.Error(), nil
}

// checkRules returns why the server would reject its pg_hba.conf, or "". A row of pg_hba_file_rules that has both an
// error and a type is ignored: such a rule never matches, but the server starts with it.
func checkRules(ctx context.Context, conn *pgx.Conn) (problem string, err error) {
	err = conn.QueryRow(ctx, `
		select coalesce(min(format('%s in %s, line %s', error, current_setting('hba_file'), line_number)), '')
		from pg_hba_file_rules where error is not null and type is null`).Scan(&problem)
	if e, ok := errors.AsType[*pgconn.PgError](err); ok && (e.Code == noPermission || e.Code == undefinedFile) {
		problem, err = e.Message, nil
	}
	if problem != "" {
		problem = "the server would not start: " + problem
	}
	return problem, err
}

// checkInstallation returns a message if a program of PostgreSQL is missing, or if the data directory has permissions
// with which the server would not start.
func (s server) checkInstallation() string {
	for _, program := range []string{"postgres", "pg_controldata"} {
		if path := s.program(program); !exists(path) {
			return fmt.Sprintf("the server would not start: %s is missing: install it again", path)
		}
	}
	if info, err := os.Stat(s.data); err == nil && info.Mode()&0o027 != 0 {
		return fmt.Sprintf("the server would not start: %s needs mode 0700 or 0750", s.data)
	}
	return ""
}

// checkLibraries reports a preloaded library that is not installed, or returns "". It skips libraries that the server
// would look up in a custom dynamic_library_path.
func (f fileSettings) checkLibraries(s server, libDir string) string {
	for _, parameter := range []string{"shared_preload_libraries", "session_preload_libraries"} {
		for _, name := range f.list(parameter) {
			path := strings.Replace(name, "$libdir", libDir, 1)
			if !strings.Contains(name, "/") {
				if f.get("dynamic_library_path") != "$libdir" {
					continue
				}
				path = filepath.Join(libDir, name)
			}
			path = s.resolve(path)
			if !exists(path) && !exists(path+".so") {
				return fmt.Sprintf("the library %q of %s is not installed", name, parameter)
			}
		}
	}
	return ""
}

// checkTLS checks the certificate and key files as the server does at its start, and returns the problem, or "".
func (f fileSettings) checkTLS(s server, required bool) string {
	if !f.isOn("ssl") {
		if required {
			return "require_tls is set, but ssl is off"
		}
		return ""
	}
	content := map[string][]byte{}
	for _, name := range []string{"ssl_cert_file", "ssl_key_file", "ssl_ca_file", "ssl_crl_file"} {
		if f.get(name) == "" {
			continue
		}
		data, err := os.ReadFile(s.resolve(f.get(name)))
		if err != nil {
			return fmt.Sprintf("the server would not start: %s: %v", name, err)
		}
		content[name] = data
	}
	var key syscall.Stat_t
	path := s.resolve(f.get("ssl_key_file"))
	err := syscall.Stat(path, &key)
	private := int(key.Uid) == os.Geteuid() && key.Mode&0o077 == 0 || key.Uid == 0 && key.Mode&0o037 == 0
	if err == nil && !private {
		return fmt.Sprintf("the server would not start: %s needs mode 0600, or 0640 if it belongs to root", path)
	}
	if err := checkKeyPair(content["ssl_cert_file"], content["ssl_key_file"]); err != nil {
		return fmt.Sprintf("the server would not start: ssl_cert_file and ssl_key_file: %v", err)
	}
	return ""
}

// checkKeyPair returns an error if the key does not match the certificate. It accepts what only OpenSSL can check: an
// encrypted key, or an algorithm that Go lacks.
func checkKeyPair(certificate, key []byte) error {
	if block, _ := pem.Decode(certificate); block != nil {
		c, err := x509.ParseCertificate(block.Bytes)
		if err != nil || c.PublicKeyAlgorithm == x509.UnknownPublicKeyAlgorithm ||
			bytes.Contains(key, []byte("ENCRYPTED")) {
			return nil
		}
	}
	_, err := tls.X509KeyPair(certificate, key)
	return err
}

// checkReplication finds settings with which the server could not be a standby, or not serve the other members.
func (f fileSettings) checkReplication(members []shard.Member, userSlots int) string {
	for _, suffix := range []string{"", "_lsn", "_name", "_time", "_xid"} {
		if f.get("recovery_target"+suffix) != "" {
			return fmt.Sprintf("after a restart, replay would stop at recovery_target%s: remove it", suffix)
		}
	}
	standbys := -1
	for _, m := range members {
		if m.Voter && !m.Joining {
			standbys++
		}
	}
	switch {
	case strings.EqualFold(f.get("wal_level"), "minimal"):
		return "wal_level = minimal allows no standbys"
	case f.isBelow("max_wal_senders", standbys):
		return fmt.Sprintf("max_wal_senders must be at least %d", standbys)
	case f.isBelow("max_replication_slots", standbys+userSlots):
		return fmt.Sprintf("max_replication_slots must be at least %d", standbys+userSlots)
	}
	return ""
}

// shortfalls returns the parameters in which these settings are weaker than the primary's, such as a lower
// max_connections, or ssl turned off.
func (f fileSettings) shortfalls(primary fileSettings) (names []string) {
	library := func(path string) string { return strings.TrimSuffix(filepath.Base(path), ".so") }
	lacksLibrary := slices.ContainsFunc(primary.list("shared_preload_libraries"), func(theirs string) bool {
		return !isModule(library(theirs)) && // the module has its own warning
			!slices.ContainsFunc(f.list("shared_preload_libraries"), func(ours string) bool {
				return library(ours) == library(theirs)
			})
	})
	connections, _ := strconv.Atoi(primary.get("max_connections")) // 0 causes no warning
	archives := func(f fileSettings) bool { return f.get("archive_command")+f.get("archive_library") != "" }
	logical := func(f fileSettings) bool { return strings.EqualFold(f.get("wal_level"), "logical") }
	const readOnly = "default_transaction_read_only"
	for name, less := range map[string]bool{
		"shared_preload_libraries": lacksLibrary,
		"archive_mode":             primary.isOn("archive_mode") && !f.isOn("archive_mode"),
		"archive_command":          primary.isOn("archive_mode") && archives(primary) && !archives(f),
		"ssl":                      primary.isOn("ssl") && !f.isOn("ssl"),
		"wal_level":                logical(primary) && !logical(f),
		"max_connections":          f.isBelow("max_connections", connections),
		readOnly:                   f.isOn(readOnly) && !primary.isOn(readOnly),
	} {
		if less {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// resolve makes a path from the server's settings absolute. Relative paths start at the data directory.
func (s server) resolve(path string) string {
	if filepath.IsAbs(path) {
		return path
	}
	return s.path(path)
}
