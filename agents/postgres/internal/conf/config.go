// Package conf has the agent's configuration file, the settings that Cairn rolls out, and the syntax of PostgreSQL's
// own configuration files. quorum.go decides which standbys a commit waits for.
package conf

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
)

// Config is the agent's configuration file. docs/reference/postgres.md describes it for operators.
type Config struct {
	Group     string `yaml:"group"`     // default: pg
	Directory string `yaml:"directory"` // for the agent's files, and the servers' data
	// Listen is the HOST:PORT of shard 0, as clients and other nodes reach it. Shard n uses PORT+n.
	Listen string `yaml:"listen"`
	HTTP   string `yaml:"http"`    // address of health checks and metrics; default: HOST:8008
	BinDir string `yaml:"bin_dir"` // for new databases; default: the newest version that is installed
	Module string `yaml:"module"`  // path of the fencing module, or "none"; default: the installed one, if any
	User   string `yaml:"user"`    // runs the servers if the agent is started as root; default: postgres

	PasswordFile          string `yaml:"password_file"`           // for the role of the agents; optional with TLSOn
	SuperuserPasswordFile string `yaml:"superuser_password_file"` // set when a database is created; optional

	// Peers is the network from which agents and standbys may connect, as an address of pg_hba.conf. Default: all. With
	// RequireTLS they must use TLS.
	Peers      string `yaml:"peers"`
	RequireTLS bool   `yaml:"require_tls"`
	// Followers is the network from which the agents of another cluster may log in by password, even with TLSOn.
	Followers string `yaml:"followers"`
	// ServerCAFile verifies the servers of the group if they have their own ssl_cert_file, and UpstreamCAFile the
	// foreign primary that the group follows.
	ServerCAFile   string `yaml:"server_ca_file"`
	UpstreamCAFile string `yaml:"upstream_ca_file"`

	// WALDirectory is a directory on a separate disk, for the WAL of all servers. The agent never creates it.
	WALDirectory string `yaml:"wal_directory"`

	// VirtualIPs lists, by shard, the addresses that this machine holds while it has the shard's primary.
	VirtualIPs map[shard.ID][]netip.Addr `yaml:"virtual_ips"`
	// OnRoleChange is a shell command that runs for each change of a copy's role, for at most OnRoleChangeTimeout.
	OnRoleChange        string        `yaml:"on_role_change"`
	OnRoleChangeTimeout time.Duration `yaml:"on_role_change_timeout"`

	// UnresponsiveAfter is how long a primary may fail to answer before it is replaced.
	UnresponsiveAfter time.Duration `yaml:"unresponsive_after"`
	// ReplayDelay is the age that a commit must have before an observer on this node replays it. It has no effect on
	// other copies. The limit is 24 days.
	ReplayDelay time.Duration `yaml:"replay_delay"`
	// Adopt names the data directories of shards that exist already. The agent never creates a database for these
	// shards.
	Adopt map[shard.ID]string `yaml:"adopt"`
	// Backup selects the tool for backups and the WAL archive. Optional.
	Backup *backup.Config `yaml:"backup"`
	// RestoreFrom is the repository of another group, for test restores. The agent only reads it, and its servers
	// archive nothing. It excludes Backup.
	RestoreFrom *backup.Config `yaml:"restore_from"`

	Settings `yaml:",inline"`

	file string // the absolute path that ReadConfig has read, if any
}

// Settings are the part of Config that can change while the agent runs, and that "cairn config rollout" can override
// (see document.go).
type Settings struct {
	Parameters map[string]string `yaml:"parameters" json:"parameters,omitempty"`
	HBA        []string          `yaml:"pg_hba" json:"pg_hba,omitempty"`

	// Only a document has the remaining settings, because the nodes must agree on them. Document describes them.
	TLS    TLSMode  `yaml:"-" json:"tls,omitempty"`
	Names  []string `yaml:"-" json:"names,omitempty"`
	Sizing string   `yaml:"-" json:"sizing,omitempty"`
	Initdb Initdb   `yaml:"-" json:"initdb,omitzero"`
}

// Equal reports whether two settings are the same.
func (s *Settings) Equal(other *Settings) bool {
	return maps.Equal(s.Parameters, other.Parameters) && slices.Equal(s.HBA, other.HBA) && s.TLS == other.TLS &&
		slices.Equal(s.Names, other.Names) && s.Sizing == other.Sizing && s.Initdb == other.Initdb
}

// ReadConfig reads, completes and validates a configuration file. Relative paths are resolved against the file's
// directory.
func ReadConfig(path string) (Config, error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return Config{}, err
	}
	dir, err := filepath.Abs(filepath.Dir(path))
	if err != nil {
		return Config{}, err
	}
	c, err := parseConfig(data, dir)
	if err != nil {
		return Config{}, fmt.Errorf("%s: %w", path, err)
	}
	c.file = filepath.Join(dir, filepath.Base(path))
	return c, nil
}

func parseConfig(data []byte, dir string) (c Config, err error) {
	var file struct {
		Config  `yaml:",inline"`
		Unknown map[string]yaml.Node `yaml:",inline"`
	}
	if err := yaml.Unmarshal(data, &file); err != nil {
		return c, err
	}
	for _, key := range slices.Sorted(maps.Keys(file.Unknown)) {
		err = errors.Join(err, fmt.Errorf("line %d: key %s is unknown", file.Unknown[key].Line, key))
	}
	if err != nil {
		return c, err
	}
	c = file.Config
	resolve := func(path string) string {
		if path == "" || path == "none" {
			return path
		} else if filepath.IsAbs(path) {
			return filepath.Clean(path)
		}
		return filepath.Join(dir, path)
	}
	for _, p := range []*string{
		&c.Directory, &c.BinDir, &c.Module, &c.PasswordFile, &c.SuperuserPasswordFile, &c.ServerCAFile,
		&c.UpstreamCAFile, &c.WALDirectory,
	} {
		*p = resolve(*p)
	}
	for id, p := range c.Adopt {
		c.Adopt[id] = resolve(p)
	}
	c.EnsureDefaults()
	return c, c.Validate()
}

// EnsureDefaults sets the fields that are empty and have a default.
func (c *Config) EnsureDefaults() {
	host, _, _ := net.SplitHostPort(c.Listen)
	c.Group = cmp.Or(c.Group, "pg")
	c.User = cmp.Or(c.User, "postgres")
	c.HTTP = cmp.Or(c.HTTP, net.JoinHostPort(host, "8008"))
	c.OnRoleChangeTimeout = cmp.Or(c.OnRoleChangeTimeout, defaultHookTimeout)
	c.Peers = cmp.Or(c.Peers, "all")
	c.UnresponsiveAfter = cmp.Or(c.UnresponsiveAfter, defaultUnresponsiveAfter)
	if installed := server.BinDirs(); c.BinDir == "" && len(installed) > 0 {
		c.BinDir = installed[len(installed)-1]
	}
}

// Validate returns all problems of the configuration.
func (c *Config) Validate() error {
	errs := []error{c.Settings.Validate(), c.validateRouting()}
	require := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}
	host, port, err := Address(c.Listen, 0)
	require(err == nil && host != "" && port > 0 && !net.ParseIP(host).IsUnspecified(),
		"listen: %q is not the HOST:PORT at which other nodes reach this one, such as db1:5432", c.Listen)
	_, _, err = net.SplitHostPort(c.HTTP)
	require(err == nil, "http: %q is not HOST:PORT", c.HTTP)
	_, _, err = net.ParseCIDR(c.Peers)
	require(err == nil || c.Peers == "all" || c.Peers == "samenet",
		"peers: %q is not a network such as 10.0.0.0/8, samenet or all", c.Peers)
	require(c.Directory != "", "directory: required, such as /var/lib/cairn-postgres")
	require(len(c.Directory)+len("/.s.PGSQL.65535") <= maxSocketPath,
		"directory: %s is too long for the Unix sockets in it", c.Directory)
	_, _, err = net.ParseCIDR(c.Followers)
	require(err == nil && c.PasswordFile != "" || c.Followers == "",
		"followers: want a network such as 10.1.0.0/16, and a password_file")
	require(c.BinDir != "", "bin_dir: PostgreSQL was not found: install it, or name the directory of its programs")
	require(c.UnresponsiveAfter >= time.Second, "unresponsive_after: %s is less than 1s", c.UnresponsiveAfter)
	require(c.ReplayDelay >= 0 && c.ReplayDelay <= maxReplayDelay,
		"replay_delay: %s is not between 0s and %s", c.ReplayDelay, maxReplayDelay)
	for id, dir := range c.Adopt {
		require(filepath.IsAbs(dir), "adopt: shard %d needs a data directory", id)
	}
	if c.RestoreFrom != nil {
		err = c.RestoreFrom.Validate()
		require(err == nil, "restore_from: %w", err)
		require(c.Backup == nil, "restore_from: remove it, or remove backup until the restore has ended")
	}
	if c.Backup != nil {
		err = c.Backup.Validate()
		require(err == nil, "backup: %w", err)
	}
	return errors.Join(errs...)
}

// Socket returns the socket on which the agent serves its Cairn node.
func (c *Config) Socket() string { return filepath.Join(c.Directory, "agent.sock") }

// Address returns where the server of a shard listens, given the endpoint of its node.
func Address(endpoint string, id shard.ID) (host string, port int, err error) {
	host, digits, err := net.SplitHostPort(endpoint)
	if err != nil {
		return "", 0, err
	}
	first, err := strconv.ParseUint(digits, 10, 16)
	port = int(first) + int(id)
	if err != nil || port >= 1<<16 {
		return "", 0, fmt.Errorf("%s has no port for shard %d", endpoint, id)
	}
	return host, port, nil
}

// ReadPassword reads a password file. It accepts only ASCII, for which SCRAM needs no normalization.
func ReadPassword(path string) (string, error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return "", err
	}
	password := strings.TrimRight(string(data), "\r\n")
	if password == "" || slices.ContainsFunc([]byte(password), func(b byte) bool { return b < ' ' || b > '~' }) {
		return "", fmt.Errorf("%s: want one line of printable ASCII", path)
	}
	return password, nil
}

// BackupDir returns the directory for the files of the backup tool.
func (c *Config) BackupDir() string { return filepath.Join(c.Directory, "backup") }

// RestoreFromDir returns the directory for the files of the tool in Config.RestoreFrom.
func (c *Config) RestoreFromDir() string { return filepath.Join(c.Directory, "restore-from") }

func (c *Config) validateRouting() (err error) {
	if c.OnRoleChangeTimeout <= 0 {
		err = fmt.Errorf("on_role_change_timeout: %s is not positive", c.OnRoleChangeTimeout)
	}
	host, _, _ := net.SplitHostPort(c.Listen)
	used := map[string]bool{host: true}
	for _, addresses := range c.VirtualIPs {
		for _, a := range addresses {
			if !a.IsGlobalUnicast() || a.Is4In6() || a.Zone() != "" {
				err = errors.Join(err, fmt.Errorf("virtual_ips: %s is not a unicast address such as 10.0.0.100", a))
			} else if used[a.String()] {
				err = errors.Join(err, fmt.Errorf("virtual_ips: %s is listed twice, or is also the host of listen", a))
			}
			used[a.String()] = true
		}
	}
	return err
}
