package setup

import (
	"cmp"
	"fmt"
	"net/netip"
	"os"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/cairndb/cairn/agents/postgres/pgurl"
)

// Database has the settings that only the first machine takes. They go into the declaration.
type Database struct {
	Name                string // of the database, of its owner, and of the secret with the owner's password
	Clients             netip.Prefix
	Replicas, Witnesses int
}

// Declaration returns the first DeclarationFile.
func (m *Machine) Declaration(d Database) string {
	var policy, names string
	if d.Witnesses > 0 {
		policy += fmt.Sprintf("      witnesses: %d\n", d.Witnesses)
	}
	if m.Backup != nil {
		policy += "      full_backups: 0 2 * * SUN\n      incremental_backups: 0 2 * * *\n"
	}
	if m.VirtualIP.IsValid() {
		names = fmt.Sprintf("      names: [%q]\n", m.VirtualIP)
	}
	return fmt.Sprintf(`# yaml-language-server: $schema=/usr/share/cairn/declaration.schema.json
# After a change, run: cairn apply -f %s
version: 1
groups:
  %s:
    storage: postgres
    policy:
      replicas: %d
%s    settings:
      tls: "on"
%s      sizing: auto
      parameters:
        max_connections: 200
        max_worker_processes: 12
      pg_hba:
        - hostssl all all %s scram-sha-256
    objects:
      roles:
        %[7]q: {password: "${secret:%[7]s}"}
      databases:
        %[7]q: {owner: %[7]q}
`, DeclarationFile, Group, d.Replicas, policy, names, d.Clients, d.Name)
}

// ConnectionString returns the URL with which the owner of a database reaches the primary. endpoints are those of the
// copies. The password may be empty.
func (m *Machine) ConnectionString(database, password string, endpoints []string) string {
	p := pgurl.Primary{
		User:      database,
		Database:  database,
		Password:  password,
		Endpoints: endpoints,
		RootsFile: RootsFile,
	}
	if m.VirtualIP.IsValid() {
		p.VirtualAddress = netip.AddrPortFrom(m.VirtualIP, 5432).String()
	}
	return p.URL()
}

// JDBCURL is like ConnectionString, for Java's driver, which has its own syntax. The URL has no password.
func (m *Machine) JDBCURL(database string, endpoints []string) string {
	if m.VirtualIP.IsValid() {
		endpoints = []string{netip.AddrPortFrom(m.VirtualIP, 5432).String()}
	}
	return fmt.Sprintf("jdbc:postgresql://%s/%s?user=%[2]s&sslmode=verify-full&sslrootcert=%s&targetServerType=primary",
		strings.Join(endpoints, ","), database, RootsFile)
}

// Recovery is the content of RecoveryFile: the generated secrets, which the cluster does not reveal.
type Recovery struct {
	Database   string `yaml:"database"`
	Password   string `yaml:"password"`
	Backup     string `yaml:"backup,omitempty"`
	Passphrase string `yaml:"passphrase,omitempty"`
	Postgres   int    `yaml:"postgres"`
	Connection string `yaml:"connection,omitempty"`
	// Restoring is set while the database has not come back from the backups. It must not start empty then.
	Restoring bool `yaml:"restoring,omitempty"`
}

// ReadRecovery reads a RecoveryFile.
func ReadRecovery(path string) (*Recovery, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	r := &Recovery{}
	if yaml.Unmarshal(text, r) != nil || r.Database == "" || r.Password == "" {
		return nil, fmt.Errorf("%s is not a file that cairn setup has written", path)
	}
	return r, nil
}

// Write writes RecoveryFile, which only root can read.
func (r *Recovery) Write() (changed bool, _ error) {
	const header = `# Keep a copy of this file outside the cluster. The backups cannot be read without its passphrase.
# If all machines are lost, run this on a new one: cairn setup postgres --recover recovery.txt
`
	text, err := yaml.Marshal(r)
	changed, writeErr := WriteFile(RecoveryFile, header+string(text), 0o600)
	return changed, cmp.Or(err, writeErr)
}
