package valkey

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"strconv"
	"strings"
	"unicode"

	"github.com/cairndb/cairn/agents/valkey/internal/repository"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
)

// Config is the agent's configuration file. docs/reference/valkey.md describes it for operators.
type Config struct {
	supervisor.Config `yaml:",inline"`

	// Sentinel is the HOST:PORT at which the agent answers Sentinel's discovery commands. All agents of a group must
	// use the same port. The default is port 26379 on the host of Listen.
	Sentinel string `yaml:"sentinel"`
	// SentinelNames gives shards a further name, such as the one that applications have used with Sentinel.
	SentinelNames map[shard.ID]string `yaml:"sentinel_names"`

	BinDir string `yaml:"bin_dir"` // has valkey-server; by default the agent searches PATH
	Module string `yaml:"module"`  // path of the fencing module; default: see findModule
	// Modules lists further modules for the servers. Each entry has a path, and then the module's arguments.
	Modules [][]string `yaml:"modules"`

	// PasswordFile has the password with which agents and replicas log in to other servers. It is optional if the
	// group's document has agent_password.
	PasswordFile string `yaml:"password_file"`

	// These keys describe the foreign primary of a group that was created with --follow. With UpstreamCAFile, the
	// connections to it use TLS.
	UpstreamUser         string `yaml:"upstream_user"`
	UpstreamPasswordFile string `yaml:"upstream_password_file"`
	UpstreamCAFile       string `yaml:"upstream_ca_file"`

	// Backup is the repository that the group owns. RestoreFrom is that of another group, which the agent only reads.
	Backup      *repository.Config `yaml:"backup"`
	RestoreFrom *repository.Config `yaml:"restore_from"`

	// Memory is the memory that all servers of this machine may use together, such as 8gb. The units are those of
	// valkey.conf. The default, and the upper limit, is process.ServerMemory.
	Memory string `yaml:"memory"`

	// Parameters has settings of valkey.conf, by name. Those of the group's document take precedence.
	Parameters map[string]string `yaml:"parameters"`
}

// DefaultModule is where the packages and the command install-module put the fencing module.
const DefaultModule = "/usr/lib/cairn/cairn-valkey.so"

// EnsureDefaults implements supervisor.Configuration.
func (c *Config) EnsureDefaults() {
	c.SetDefaults(Profile())
	host, _, _ := net.SplitHostPort(c.Listen)
	c.Sentinel = cmp.Or(c.Sentinel, net.JoinHostPort(host, strconv.Itoa(defaultSentinelPort)))
	c.Module = cmp.Or(c.Module, findModule())
	for _, path := range []*string{&c.BinDir, &c.Module, &c.PasswordFile, &c.UpstreamPasswordFile, &c.UpstreamCAFile} {
		*path = c.Resolve(*path)
	}
}

// Validate implements supervisor.Configuration.
func (c *Config) Validate() error {
	errs := []error{c.Config.Validate(), c.validateRepositories()}
	if _, _, err := supervisor.Address(c.Sentinel, 0); err != nil && c.Listen != "" {
		errs = append(errs, fmt.Errorf("sentinel: %q is not HOST:PORT", c.Sentinel))
	}
	if len(c.Directory) > maxDirectoryPath {
		errs = append(errs, fmt.Errorf("directory: %s is too long for the Unix sockets of the servers", c.Directory))
	}
	if _, err := c.statedMemory(); err != nil {
		errs = append(errs, err)
	}
	used := map[string]bool{c.Group: true}
	for _, name := range c.SentinelNames {
		if !simpleName.MatchString(name) || used[name] {
			errs = append(errs, fmt.Errorf("sentinel_names: %q is not a word, is listed twice, or is the group", name))
		}
		used[name] = true
	}
	for _, module := range c.Modules {
		if len(module) == 0 || !filepath.IsAbs(module[0]) {
			errs = append(errs, errors.New("modules: each entry is a list that starts with an absolute path"))
		}
	}
	for name, value := range c.Parameters {
		if err := checkParameter(strings.ToLower(name), value); err != nil {
			errs = append(errs, fmt.Errorf("parameters: %w", err))
		}
	}
	return errors.Join(errs...)
}

// statedMemory returns Memory in bytes, or 0 if it is empty.
func (c *Config) statedMemory() (int64, error) {
	if c.Memory == "" {
		return 0, nil
	}
	units := map[string]int64{"m": 1e6, "g": 1e9, "mb": 1 << 20, "gb": 1 << 30, "mib": 1 << 20, "gib": 1 << 30}
	digits := strings.TrimRightFunc(c.Memory, unicode.IsLetter)
	count, err := strconv.ParseUint(strings.TrimSpace(digits), 10, 31)
	unit := units[strings.ToLower(c.Memory[len(digits):])]
	if err != nil || count == 0 || unit == 0 {
		return 0, fmt.Errorf("memory: %q is not a size such as 8gb or 1500mb", c.Memory)
	}
	return int64(count) * unit, nil
}

// sentinelNames returns the names under which clients can ask for a shard. The first is the preferred one.
func (c *Config) sentinelNames(id shard.ID) (names []string) {
	if name := c.SentinelNames[id]; name != "" {
		names = append(names, name)
	}
	if id == 0 {
		names = append(names, c.Group)
	}
	return append(names, fmt.Sprintf("%s/%d", c.Group, id))
}

// sentinelBeside returns where the agent of the machine with a given HOST:PORT answers discovery commands.
func (c *Config) sentinelBeside(address string) string {
	host, _, _ := net.SplitHostPort(address)
	_, port, _ := net.SplitHostPort(c.Sentinel)
	return net.JoinHostPort(host, port)
}

// program returns the path of one of Valkey's programs, or only its name if it must be searched in PATH.
func (c *Config) program(name string) string { return filepath.Join(c.BinDir, name) }

// serverDir is supervisor.Server.Dir.
func (c *Config) serverDir(id shard.ID) string {
	return filepath.Join(c.Directory, strconv.FormatUint(uint64(id), 10))
}
