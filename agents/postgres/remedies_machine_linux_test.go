//go:build servers

package postgres_test

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/cairndb/cairn/internal/provision/initial"
	"github.com/cairndb/cairn/internal/rig"
)

// These cases are about the names, addresses and disks of machines. So each machine has a network namespace, a file
// /etc/hosts and a volume, and listen has its host name.

func TestAdviceAboutMachinesEndsWarnings(t *testing.T) {
	startAsSetUp(t, initial.Layout{Replicas: 3}, func(c *cluster) {
		c.newLAN()
		for _, m := range c.machines {
			delete(m.config, "virtual_ips")
			m.Flags, m.config["listen"] = nil, m.Name+":6432"
			m.Write("hosts", c.hostsFile())
			m.Write("resolv.conf", "")
			m.overlayEtc("hosts", "resolv.conf")
			m.Mount("pg", 1024)
		}
	}).followAdvice(machineCases)
}

var machineCases = []warningCase{
	{"disk-space", "is almost full", func(c *cluster, p, _ *machine) (*machine, remedy) {
		used, size := p.Volume("pg").Usage()
		_, err := p.Shell(fmt.Sprintf("fallocate -l %dMiB %s", size-used-size/11, p.Path("pg/dump")))
		c.Must(err)
		return p, func(w rig.Warning) { w.Do("make room", func() { c.Must(os.Remove(p.Path("pg/dump"))) }) }
	}},
	{"dns", "cannot resolve host name", func(c *cluster, _, s *machine) (*machine, remedy) {
		s.Write("hosts", "")
		return s, func(w rig.Warning) {
			w.Do("add the name to /etc/hosts", func() { s.Write("hosts", c.hostsFile()) })
		}
	}},
	{"loopback", "resolves to 127.0.1.1", func(c *cluster, _, s *machine) (*machine, remedy) {
		s.Write("hosts", strings.Replace(c.hostsFile(), s.IP+" ", "127.0.1.1 ", 1)) // as Debian's installer does
		// The node starts a new agent, which does not pass /health.
		_, err := s.agent("stop")
		c.Must(err)
		return s, func(w rig.Warning) {
			w.Do("correct /etc/hosts", func() { s.Write("hosts", c.hostsFile()) })
			w.Do("restart the agent", s.restartAgent)
			c.transfer(s)
		}
	}},
	{"loopback", "cannot reach 127.0.0.1:6432", func(c *cluster, _, s *machine) (*machine, remedy) {
		restartBoth := func() {
			s.Kill()
			s.start()
		}
		s.config["listen"] = "127.0.0.1:6432"
		restartBoth()
		return s, func(w rig.Warning) {
			w.Do("give listen this machine's IP address", func() { s.config["listen"] = s.IP + ":6432" })
			w.Do("restart both the agent and the node", restartBoth)
			c.healthy()
			w.Run(`cairn shard transfer \S+`)
			c.transfer(s)
		}
	}},
}

// hostsFile returns an /etc/hosts with all machines.
func (c *cluster) hostsFile() (text string) {
	for _, m := range c.machines {
		text += fmt.Sprintln(m.IP, m.Name)
	}
	return text
}
