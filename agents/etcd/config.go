package etcd

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"os/exec"
	"strings"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/profile"
	"github.com/cairndb/cairn/shard/supervisor"
)

// Config is the agent's configuration file. Listen is the IP:PORT of shard 0, and each shard takes two ports.
type Config struct {
	supervisor.Config `yaml:",inline"`

	Program string   `yaml:"program"` // default: the etcd in PATH
	Flags   []string `yaml:"flags"`   // for etcd, in addition to the agent's
}

// Profile describes etcd to Cairn's tools.
func Profile() profile.Profile {
	return profile.Profile{
		Name:       "etcd",
		Port:       2379,
		HTTPPort:   8007,
		Terms:      shard.Terms{Leader: "leader", Follower: "follower"},
		Connection: `{{or .Primary (join "," .Endpoints)}}`,
		Client:     `etcdctl --endpoints {{join "," .Endpoints}} member list`,
	}
}

// EnsureDefaults sets the fields that are empty and have a default, and resolves relative paths.
func (c *Config) EnsureDefaults() {
	c.SetDefaults(Profile())
	c.Program = cmp.Or(c.Program, "etcd")
	if c.File() != "" && strings.Contains(c.Program, "/") {
		c.Program = c.Resolve(c.Program)
	}
}

// Validate returns all problems of the configuration.
func (c *Config) Validate() error {
	errs := []error{c.Config.Validate()}
	if _, err := netip.ParseAddrPort(c.Listen); err != nil {
		errs = append(errs, fmt.Errorf("listen: %q is not IP:PORT, and etcd accepts no host name", c.Listen))
	}
	return errors.Join(errs...)
}

// CheckProgram returns an error if etcd is not installed.
func (c *Config) CheckProgram() error {
	_, err := exec.LookPath(c.Program)
	return err
}
