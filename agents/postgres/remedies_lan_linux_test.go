//go:build servers

package postgres_test

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/cairndb/cairn/internal/provision/initial"
	"github.com/cairndb/cairn/internal/rig"
)

// These cases need machines with a network namespace, virtual IP addresses and a small disk.

func TestAdviceOnLANEndsWarnings(t *testing.T) {
	var l *lan
	startAsSetUp(t, initial.Layout{Replicas: 3, Backups: true}, func(c *cluster) {
		l = c.newLAN()
		for _, m := range c.machines {
			m.Flags = nil // the nodes use TLS
			m.Mount("pg", 2048)
		}
	}).followAdvice(l.cases())
}

func (l *lan) cases() []warningCase {
	return []warningCase{
		{"virtual-ip", "the host with the MAC address", func(c *cluster, _, s *machine) (*machine, remedy) {
			l.ip("address add %s/32 dev %s", l.ipv4, l.bridge)
			c.transfer(s)
			return s, func(w rig.Warning) {
				w.Do("remove it there", func() { l.ip("address delete %s/32 dev %s", l.ipv4, l.bridge) })
				l.awaitOnlyHolder(s)
			}
		}},
		{"virtual-ip-setup", "does not tell neighbours", func(_ *cluster, p, _ *machine) (*machine, remedy) {
			l.ip("netns exec %s sysctl -w net.ipv6.conf.eth0.ndisc_notify=0 net.ipv6.conf.all.accept_dad=1", l.port(p))
			return p, func(w rig.Warning) { w.Run(`sysctl -w [^,]+`) }
		}},
		{"takeover", "listen_addresses is", func(_ *cluster, _, s *machine) (*machine, remedy) {
			s.setKey("parameters", map[string]any{"listen_addresses": s.IP})
			return s, func(w rig.Warning) {
				w.Do("set it to '*' in the parameters of the agent's file, and restart the agent", func() {
					s.setKey("parameters", map[string]any{"listen_addresses": "*"})
				})
			}
		}},
		{"peers", "unable to follow the standby", func(_ *cluster, _, s *machine) (*machine, remedy) {
			undo := l.closePort(s)
			return s, func(w rig.Warning) { w.Do("check the firewall", undo) }
		}},
		{"retention", "has no room for the WAL", func(c *cluster, p, s *machine) (*machine, remedy) {
			archive, volume := filepath.Join(c.repository(), "archive"), s.Volume("pg")
			c.Must(os.Chmod(archive, 0))
			volume.LeaveFree(150)
			for range 12 {
				p.psql(sqlEndSegment)
				c.Await("room on "+s.Name, func() error {
					if used, size := volume.Usage(); size-used < 64 {
						return fmt.Errorf("got %d MiB", size-used)
					}
					return nil
				})
			}
			return s, func(w rig.Warning) {
				w.Do("repair the archive", func() { c.Must(os.Chmod(archive, 0o750)) })
				w.AwaitEnd()
				w.Do("make room for "+s.Path("pg/0/data/pg_wal"), func() { volume.Resize(2048) })
			}
		}},
	}
}
