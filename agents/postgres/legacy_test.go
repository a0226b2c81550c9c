//go:build servers

package postgres_test

import (
	"os/exec"
	"syscall"
	"time"

	"github.com/cairndb/cairn/internal/rig"
)

// This file has the former names of what package rig provides, until all tests use the new ones.

const patience = rig.Patience

var run = rig.Output

type legacyCluster struct {
	dir, subnet string
	secure      bool
}

type legacyMachine struct {
	name, ip, dir string
	flags         []string
}

func (c *cluster) initLegacy() { c.dir, c.subnet = c.Dir, c.Subnet }
func (m *machine) initLegacy() { m.name, m.ip, m.dir = m.Name, m.IP, m.Dir }

func (c *cluster) syncLegacy() {
	c.Secure = c.secure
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

var contains = rig.Contains

func (c *cluster) awaitWithin(d time.Duration, what string, f func() error) {
	c.AwaitWithin(d, what, f)
}
func (c *cluster) awaitOutput(command string, texts ...string) {
	c.Helper()
	c.AwaitOutput(command, texts...)
}

func (m *machine) hostFlag() string                           { return m.Host() }
func (m *machine) kill()                                      { m.Kill() }
func (m *machine) stopCairn(sig syscall.Signal)               { m.StopNode(sig) }
func (m *machine) signal(word string, sig syscall.Signal) int { return m.SignalMatching(word, sig) }
func (m *machine) suspendNode() (resume func())               { return m.Suspend(rig.Node) }
func (m *machine) suspendAgent() (resume func())              { return m.Suspend(rig.Agent) }
