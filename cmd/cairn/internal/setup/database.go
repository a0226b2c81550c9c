package setup

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"net/netip"
	"os"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/cairndb/cairn/agents/postgres/pgurl"
)

// Database has the settings that only the first machine takes. They go into the declaration.
type Database struct {
	Name                string       // of the application's user, of the secret with its password, and of its database
	Clients             netip.Prefix // for PostgreSQL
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
	rest := postgresDeclaration(d)
	if m.Valkey != "" {
		rest = valkeyDeclaration(d)
	}
	return fmt.Sprintf(`# yaml-language-server: $schema=/usr/share/cairn/declaration.schema.json
# After a change, run: cairn apply -f %s
version: 1
groups:
  %s:
    storage: %s
    policy:
      replicas: %d
%s    settings:
      tls: "on"
%s%s`, DeclarationFile, m.Agent().Group, m.Agent().name, d.Replicas, policy, names, rest)
}

// postgresDeclaration returns the end of the declaration, from the middle of the settings.
func postgresDeclaration(d Database) string {
	return fmt.Sprintf(`      sizing: auto
      parameters:
        max_connections: 200
        max_worker_processes: 12
      pg_hba:
        - hostssl all all %s scram-sha-256
    objects:
      roles:
        %[2]q: {password: "${secret:%[2]s}"}
      databases:
        %[2]q: {owner: %[2]q}
`, d.Clients, d.Name)
}

// ConnectionString returns the URL with which the application reaches the primary. name is Database.Name, and endpoints
// are those of the copies. The password may be empty.
func (m *Machine) ConnectionString(name, password string, endpoints []string) string {
	if m.Valkey != "" {
		return m.valkeyURL(name, password, endpoints)
	}
	p := pgurl.Primary{
		User:      name,
		Database:  name,
		Password:  password,
		Endpoints: endpoints,
		RootsFile: postgresAgent().RootsFile,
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
		strings.Join(endpoints, ","), database, postgresAgent().RootsFile)
}

// Recovery is the content of RecoveryFile: the generated secrets, which the cluster does not reveal.
type Recovery struct {
	Database   string `yaml:"database,omitempty"` // of PostgreSQL
	User       string `yaml:"user,omitempty"`     // of Valkey
	Password   string `yaml:"password"`
	Backup     string `yaml:"backup,omitempty"`
	Passphrase string `yaml:"passphrase,omitempty"`
	Postgres   int    `yaml:"postgres,omitempty"`
	Connection string `yaml:"connection,omitempty"`
	// Restoring is set while the database has not come back from the backups. It must not start empty then.
	Restoring bool `yaml:"restoring,omitempty"`
}

// NewRecovery returns a Recovery with a new password.
func (m *Machine) NewRecovery(d Database) *Recovery {
	if m.Valkey != "" {
		return &Recovery{User: d.Name, Password: rand.Text()}
	}
	return &Recovery{Database: d.Name, Password: rand.Text(), Postgres: m.Postgres}
}

// Name returns Database.Name.
func (r *Recovery) Name() string { return cmp.Or(r.Database, r.User) }

// ReadRecovery reads a RecoveryFile.
func ReadRecovery(path string) (*Recovery, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	r := &Recovery{}
	if yaml.Unmarshal(text, r) != nil || r.Name() == "" || r.Password == "" {
		return nil, fmt.Errorf("%s is not a file that cairn setup has written", path)
	}
	return r, nil
}

// Write writes RecoveryFile, which only root can read.
func (r *Recovery) Write() (changed bool, _ error) {
	header := `# Keep a copy of this file outside the cluster. The backups cannot be read without its passphrase.
# If all machines are lost, run this on a new one: cairn setup postgres --recover recovery.txt
`
	if r.User != "" {
		header = "# Keep a copy of this file outside the cluster, which does not reveal the password again.\n"
	}
	text, err := yaml.Marshal(r)
	changed, writeErr := WriteFile(RecoveryFile, header+string(text), 0o600)
	return changed, cmp.Or(err, writeErr)
}
