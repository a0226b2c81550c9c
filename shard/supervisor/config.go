package supervisor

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
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/agent"
	"github.com/cairndb/cairn/shard/profile"
)

// Config has the keys that the configuration file of every agent has. An agent embeds it in its own configuration:
//
//	type Config struct {
//		supervisor.Config `yaml:",inline"`
//		PasswordFile      string `yaml:"password_file"`
//	}
//
//	func (c *Config) EnsureDefaults() {
//		c.SetDefaults(profile.Profile{Name: "example", Title: "Example", Port: 7000, HTTPPort: 8010})
//		c.PasswordFile = c.Resolve(c.PasswordFile)
//	}
//
// If it also has a method Validate, that method must call Config.Validate.
type Config struct {
	// Group is the name of the shard group.
	Group string `yaml:"group"`
	// Directory holds the agent's files, and a subdirectory for each shard.
	Directory string `yaml:"directory"`
	// Listen is the HOST:PORT of shard 0, as clients and other nodes reach it. Address returns that of other shards.
	Listen string `yaml:"listen"`
	// HTTP is the address of the health checks and the metrics. By default it has the host of Listen.
	HTTP string `yaml:"http"`
	// User is the Unix user to which an agent switches if it was started as root.
	User string `yaml:"user"`

	// VirtualIPs lists, by shard, the addresses that this machine holds while it has the shard's primary.
	VirtualIPs map[shard.ID][]netip.Addr `yaml:"virtual_ips"`
	// OnRoleChange is a shell command that runs for each change of a copy's role, for at most OnRoleChangeTimeout.
	OnRoleChange        string        `yaml:"on_role_change"`
	OnRoleChangeTimeout time.Duration `yaml:"on_role_change_timeout"`

	// UnresponsiveAfter is how long a server or its disk may fail to answer before it counts as hung.
	UnresponsiveAfter time.Duration `yaml:"unresponsive_after"`

	file    string
	profile profile.Profile
}

// Configuration is satisfied by a pointer to an agent's configuration C, which embeds Config.
type Configuration[C any] interface {
	*C
	// EnsureDefaults calls Config.SetDefaults, sets the agent's own defaults, and resolves its relative paths.
	EnsureDefaults()
	// Validate returns all problems of the configuration. The text of each starts with the key that it concerns.
	Validate() error

	shared() *Config
}

// ReadConfig reads, completes and validates a configuration file in YAML. An unknown key is an error.
func ReadConfig[C any, P Configuration[C]](path string) (c C, _ error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return c, err
	}
	absolute, err := filepath.Abs(path)
	if err != nil {
		return c, err
	}
	if c, err = parseConfig[C, P](data, absolute); err != nil {
		return *new(C), fmt.Errorf("%s: %w", path, err)
	}
	return c, nil
}

// parseConfig is like ReadConfig, for the content of the file with the given absolute path.
func parseConfig[C any, P Configuration[C]](data []byte, path string) (_ C, err error) {
	var file struct {
		Known   C                    `yaml:",inline"`
		Unknown map[string]yaml.Node `yaml:",inline"`
	}
	if err := yaml.Unmarshal(data, &file); err != nil {
		return file.Known, err
	}
	for _, key := range slices.Sorted(maps.Keys(file.Unknown)) {
		err = errors.Join(err, fmt.Errorf("line %d: key %s is unknown", file.Unknown[key].Line, key))
	}
	if err != nil {
		return file.Known, err
	}
	c := P(&file.Known)
	c.shared().file = path
	c.EnsureDefaults()
	return file.Known, c.Validate()
}

// SetDefaults sets the fields that are empty and have a default, and resolves Directory.
func (c *Config) SetDefaults(p profile.Profile) {
	p.EnsureDefaults()
	host, _, _ := net.SplitHostPort(c.Listen)
	c.profile = p
	c.Directory = c.Resolve(c.Directory)
	c.Group = cmp.Or(c.Group, p.Group)
	c.User = cmp.Or(c.User, p.User)
	c.HTTP = cmp.Or(c.HTTP, net.JoinHostPort(host, strconv.Itoa(p.HTTPPort)))
	c.OnRoleChangeTimeout = cmp.Or(c.OnRoleChangeTimeout, defaultHookTimeout)
	c.UnresponsiveAfter = cmp.Or(c.UnresponsiveAfter, defaultUnresponsiveAfter)
}

// Validate returns all problems of the keys in Config.
func (c *Config) Validate() error {
	var errs []error
	require := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}
	host, port, err := Address(c.Listen, 0)
	require(err == nil && host != "" && port > 0 && !net.ParseIP(host).IsUnspecified(),
		"listen: %q is not the HOST:PORT at which other nodes reach this one, such as db1:%d",
		c.Listen, c.profile.Port)
	_, _, err = net.SplitHostPort(c.HTTP)
	require(err == nil, "http: %q is not HOST:PORT", c.HTTP)
	require(c.Directory != "", "directory: required, such as /var/lib/%s", c.profile.Program())
	require(len(c.Directory)+maxSocketName <= maxSocketPath,
		"directory: %s is too long for the Unix sockets in it", c.Directory)
	require(c.UnresponsiveAfter >= time.Second, "unresponsive_after: %s is less than 1s", c.UnresponsiveAfter)
	require(c.OnRoleChangeTimeout > 0, "on_role_change_timeout: %s is not positive", c.OnRoleChangeTimeout)
	used := map[string]bool{host: true}
	for _, addresses := range c.VirtualIPs {
		for _, a := range addresses {
			require(a.IsGlobalUnicast() && !a.Is4In6() && a.Zone() == "",
				"virtual_ips: %s is not a unicast address such as 10.0.0.100", a)
			require(!used[a.String()], "virtual_ips: %s is listed twice, or is also the host of listen", a)
			used[a.String()] = true
		}
	}
	return errors.Join(errs...)
}

// File returns the absolute path of the configuration file, or "" if the configuration does not come from a file.
func (c *Config) File() string { return c.file }

// Resolve returns a path from the configuration file as an absolute path. A relative path starts at the directory of
// that file. The empty path stays empty.
func (c *Config) Resolve(path string) string {
	switch {
	case path == "":
		return ""
	case filepath.IsAbs(path):
		return filepath.Clean(path)
	}
	return filepath.Join(filepath.Dir(c.file), path)
}

// LeaseFile returns the file in which a server's module finds the lease.
func (c *Config) LeaseFile() string { return agent.LeasePath(c.socket()) }

// HostsDir returns the directory with the last known addresses of host names, for hosts.Open.
func (c *Config) HostsDir() string { return filepath.Join(c.Directory, ".hosts") }

// Address returns where the server of a shard listens, given the endpoint of its node: shard n uses PORT+n.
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

// bindHost returns Server.Bind.
func (c *Config) bindHost(id shard.ID) string {
	host, _, _ := net.SplitHostPort(c.Listen) // the configuration is valid
	switch ips := c.VirtualIPs[id]; {
	case slices.ContainsFunc(ips, netip.Addr.Is6):
		return "::"
	case len(ips) > 0:
		return "0.0.0.0"
	}
	return host
}

func (c *Config) shared() *Config { return c }

// socket returns the Unix socket on which the agent serves its Cairn node.
func (c *Config) socket() string { return filepath.Join(c.Directory, "agent.sock") }

func (c *Config) controlSocket() string { return filepath.Join(c.Directory, "control.sock") }

func (c *Config) pidFile() string { return filepath.Join(c.Directory, "agent.pid") }
