package conf

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
)

// FileSettings are the parameters with which a server would start now. They may differ from the running ones.
type FileSettings struct {
	Values map[string]string // by name in lower case
	Errors string            // the errors in pg_file_settings, which include values that only need a restart

	OverriddenDelay bool // the agent's value replaces a recovery_min_apply_delay
}

// parameterDefaults has PostgreSQL's defaults for the parameters that the checks read. Empty defaults are omitted.
var parameterDefaults = map[string]string{
	"archive_mode": "off", "default_transaction_read_only": "off", "dynamic_library_path": "$libdir",
	"max_connections": "100", "max_replication_slots": "10", "max_wal_senders": "10", "ssl": "off",
	"ssl_cert_file": "server.crt", "ssl_key_file": "server.key", "wal_level": "replica",
}

// Get returns the value of a parameter, or its default.
func (f FileSettings) Get(name string) string {
	if value, set := f.Values[name]; set {
		return value
	}
	return parameterDefaults[name]
}

func (f FileSettings) isOn(name string) bool {
	return slices.Contains([]string{"on", "true", "t", "yes", "y", "1", "always"}, strings.ToLower(f.Get(name)))
}

// isBelow is false for a value that is not a plain number.
func (f FileSettings) isBelow(name string, limit int) bool {
	n, err := strconv.ParseInt(f.Get(name), 0, 0)
	return err == nil && int(n) < limit
}

func (f FileSettings) list(name string) (items []string) {
	for item := range strings.SplitSeq(f.Get(name), ",") {
		item = strings.Trim(item, " \t\"")
		if item != "" {
			items = append(items, item)
		}
	}
	return items
}

// CheckLibraries reports a preloaded library that is not installed, or returns "".
func (f FileSettings) CheckLibraries(s server.Server, libDir string) string {
	for _, parameter := range []string{"shared_preload_libraries", "session_preload_libraries"} {
		for _, name := range f.list(parameter) {
			if f.FindLibrary(s, libDir, name) == "" {
				return fmt.Sprintf("the library %q of %s is not installed", name, parameter)
			}
		}
	}
	return ""
}

// FindLibrary returns the file that the server would load for the name of a library, or "" if there is none.
func (f FileSettings) FindLibrary(s server.Server, libDir, name string) string {
	var paths []string
	if strings.Contains(name, "/") {
		paths = append(paths, name)
	}
	if bare := strings.TrimPrefix(name, "$libdir/"); !strings.Contains(bare, "/") { // PostgreSQL 18 ignores that prefix
		for _, dir := range filepath.SplitList(f.Get("dynamic_library_path")) {
			paths = append(paths, filepath.Join(dir, bare))
		}
	}
	for _, path := range paths {
		path = s.Resolve(strings.Replace(path, "$libdir", libDir, 1))
		for _, file := range []string{path, path + ".so"} {
			if info, err := os.Stat(file); err == nil && !info.IsDir() {
				return file
			}
		}
	}
	return ""
}

// CheckExpiry reports a certificate that clients would reject at a time, or returns "".
func (f FileSettings) CheckExpiry(s server.Server, now time.Time) string {
	if !f.isOn("ssl") {
		return ""
	}
	path := s.Resolve(f.Get("ssl_cert_file"))
	text, _ := os.ReadFile(path) // CheckTLS reports a file that is unusable
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		c, err := x509.ParseCertificate(block.Bytes)
		if err != nil { // the file may start with the key
			continue
		}
		if now.After(c.NotAfter) {
			return fmt.Sprintf("the certificate in %s has expired on %s: renew it",
				path, c.NotAfter.UTC().Format(time.DateOnly))
		}
		break
	}
	return ""
}

// CheckTLS checks the certificate and key files as the server does at its start, and returns the problem, or "".
func (f FileSettings) CheckTLS(s server.Server, required bool) string {
	if !f.isOn("ssl") {
		if required {
			return "require_tls is set, but ssl is off"
		}
		return ""
	}
	content := map[string][]byte{}
	for _, name := range []string{"ssl_cert_file", "ssl_key_file", "ssl_ca_file", "ssl_crl_file"} {
		if f.Get(name) == "" {
			continue
		}
		data, err := os.ReadFile(s.Resolve(f.Get(name)))
		if err != nil {
			return fmt.Sprintf("the server would not start: %s: %v", name, err)
		}
		content[name] = data
	}
	var key syscall.Stat_t
	path := s.Resolve(f.Get("ssl_key_file"))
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

// CheckReplication finds settings with which the server could not be a standby, or not serve the other members.
func (f FileSettings) CheckReplication(members []shard.Member, userSlots int) string {
	for _, suffix := range []string{"", "_lsn", "_name", "_time", "_xid"} {
		if f.Get("recovery_target"+suffix) != "" {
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
	case strings.EqualFold(f.Get("wal_level"), "minimal"):
		return "wal_level = minimal allows no standbys"
	case f.isBelow("max_wal_senders", standbys):
		return fmt.Sprintf("max_wal_senders must be at least %d", standbys)
	case f.isBelow("max_replication_slots", standbys+userSlots):
		return fmt.Sprintf("max_replication_slots must be at least %d", standbys+userSlots)
	}
	return ""
}

// Shortfalls returns the parameters in which these settings are weaker than the primary's, such as a lower
// max_connections, or ssl turned off.
func (f FileSettings) Shortfalls(primary FileSettings) (names []string) {
	library := func(path string) string { return strings.TrimSuffix(filepath.Base(path), ".so") }
	lacksLibrary := slices.ContainsFunc(primary.list("shared_preload_libraries"), func(theirs string) bool {
		return !server.IsModule(library(theirs)) && // the module has its own warning
			!slices.ContainsFunc(f.list("shared_preload_libraries"), func(ours string) bool {
				return library(ours) == library(theirs)
			})
	})
	connections, _ := strconv.Atoi(primary.Get("max_connections")) // 0 causes no warning
	archives := func(f FileSettings) bool { return f.Get("archive_command")+f.Get("archive_library") != "" }
	logical := func(f FileSettings) bool { return strings.EqualFold(f.Get("wal_level"), "logical") }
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
