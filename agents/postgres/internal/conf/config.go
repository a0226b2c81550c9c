// Package conf has the agent's configuration file, the settings that Cairn rolls out, and the syntax of PostgreSQL's
// own configuration files. quorum.go decides which standbys a commit waits for.
package conf

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
)

// Config is the agent's configuration file. docs/reference/postgres.md describes it for operators.
type Config struct {
	supervisor.Config `yaml:",inline"`

	BinDir string `yaml:"bin_dir"` // for new databases; default: the newest version that is installed
	Module string `yaml:"module"`  // path of the fencing module, or "none"; default: the installed one, if any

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

	// ReplayDelay is the age that a commit must have before an observer on this node replays it. It has no effect on
	// other copies. The limit is 24 days.
	ReplayDelay time.Duration `yaml:"replay_delay"`
	// Adopt names the data directories of shards that exist already. The agent never creates a database for these
	// shards.
	Adopt map[shard.ID]string `yaml:"adopt"`
	// Backup selects the tool for backups and the WAL archive. Optional.
	Backup *backup.Config `yaml:"backup" json:"-"`
	// RestoreFrom is the repository of another group, for test restores. The agent only reads it, and its servers
	// archive nothing. It excludes Backup.
	RestoreFrom *backup.Config `yaml:"restore_from" json:"-"`

	Settings `yaml:",inline"`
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

// EnsureDefaults sets the fields that are empty and have a default, and resolves relative paths.
func (c *Config) EnsureDefaults() {
	c.SetDefaults(Profile())
	c.Backup.EnsureDefaults()
	c.RestoreFrom.EnsureDefaults()
	for _, p := range []*string{
		&c.BinDir, &c.Module, &c.PasswordFile, &c.SuperuserPasswordFile, &c.ServerCAFile, &c.UpstreamCAFile,
		&c.WALDirectory,
	} {
		if *p != "none" {
			*p = c.Resolve(*p)
		}
	}
	for id, p := range c.Adopt {
		c.Adopt[id] = c.Resolve(p)
	}
	c.Peers = cmp.Or(c.Peers, "all")
	if installed := server.BinDirs(); c.BinDir == "" && len(installed) > 0 {
		c.BinDir = installed[len(installed)-1]
	}
}

// Validate returns all problems of the configuration.
func (c *Config) Validate() error {
	errs := []error{c.Config.Validate(), c.Settings.Validate()}
	require := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}
	_, _, err := net.ParseCIDR(c.Peers)
	require(err == nil || c.Peers == "all" || c.Peers == "samenet",
		"peers: %q is not a network such as 10.0.0.0/8, samenet or all", c.Peers)
	_, _, err = net.ParseCIDR(c.Followers)
	require(err == nil && c.PasswordFile != "" || c.Followers == "",
		"followers: want a network such as 10.1.0.0/16, and a password_file")
	require(c.BinDir != "", "bin_dir: PostgreSQL was not found: install it, or name the directory of its programs")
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
