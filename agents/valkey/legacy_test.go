//go:build servers

package valkey_test

import (
	"os/exec"
	"syscall"

	"github.com/cairndb/cairn/internal/rig"
)

// This file has the former names of what package rig provides, until all tests use the new ones.

const patience = rig.Patience

var run = rig.Output

type legacyCluster struct {
	dir, subnet string
}

type legacyMachine struct {
	name, ip, dir string
	flags         []string
}

func (c *cluster) initLegacy() { c.dir, c.subnet = c.Dir, c.Subnet }
func (m *machine) initLegacy() { m.name, m.ip, m.dir = m.Name, m.IP, m.Dir }

func (c *cluster) syncLegacy() {
	for _, m := range c.machines {
		m.IP, m.Flags = m.ip, m.flags
	}
}

func (c *cluster) must(err error)                                 { c.Helper(); c.Must(err) }
func (c *cluster) await(what string, f func() error)              { c.Helper(); c.Await(what, f) }
func (c *cluster) try(args ...string) (string, error)             { return c.Try(args...) }
func (c *cluster) cairn(args ...string) string                    { c.Helper(); return c.Cairn(args...) }
func (c *cluster) command(input string, args ...string) *exec.Cmd { return c.Command(input, args...) }
func (m *machine) path(name string) string                        { return m.Path(name) }
func (m *machine) read(name string) string                        { return m.Read(name) }
func (m *machine) write(name, content string)                     { m.Write(name, content) }

func (c *cluster) secure()                                   { c.Secure = true }
func (m *machine) host() string                              { return m.Host() }
func (m *machine) crash()                                    { m.Kill() }
func (m *machine) stopNode(sig syscall.Signal)               { m.StopNode(sig) }
func (m *machine) signal(pattern string, sig syscall.Signal) { m.SignalPIDs(sig, m.pids(pattern)...) }

func (c *cluster) awaitOutput(text string, args ...string) {
	c.Helper()
	c.await(text, func() error {
		out, _ := c.try(args...)
		return rig.Contains(out, text)
	})
}
