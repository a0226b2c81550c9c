//go:build servers

package postgres_test

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/internal/provision/initial"
	"github.com/cairndb/cairn/internal/rig"
)

// These cases are about the files, slots and logins of one copy.

func TestAdviceAboutCopiesEndsWarnings(t *testing.T) {
	startAsSetUp(t, initial.Layout{Replicas: 3, Backups: true}).followAdvice(copyCases)
}

const (
	reloadCommand = `cairn-postgres reload`
	chownCommand  = `chown \S+ \S+ && chmod \S+ [^\s,]+`
	dropCommand   = `cairn-postgres psql -c "select pg_drop_replication_slot[^"]*"`
)

var copyCases = []warningCase{
	{"rules", "reverted a change of pg_hba.conf", func(c *cluster, _, s *machine) (*machine, remedy) {
		const rule = "hostssl all guest all reject"
		s.Write(hbaFile, strings.Replace(s.Read(hbaFile), "# END", rule+"\n# END", 1))
		return s, func(w rig.Warning) {
			w.Do("pg_hba in the declaration", func() {
				c.redeclare("- hostssl", "- "+rule+"\n        - hostssl")
			})
			w.Run(reloadCommand)
			c.Must(rig.Contains(s.Read(hbaFile), rule))
		}
	}},
	// An editor that saves in place truncates the file, and then writes through the same descriptor.
	{"rules-absent", "pg_hba.conf is empty or missing", func(c *cluster, p, _ *machine) (*machine, remedy) {
		rules := p.Read(hbaFile) + "hostssl all editor all reject\n"
		editor, err := os.OpenFile(p.Path(hbaFile), os.O_WRONLY|os.O_TRUNC, 0)
		c.Must(err)
		return p, func(w rig.Warning) {
			w.Do("write your rules", func() {
				_, err := editor.WriteString(rules)
				c.Must(errors.Join(err, editor.Close()))
			})
			c.Must(rig.Contains(p.Read(hbaFile), rules))
		}
	}},
	{"rules-absent", "pg_hba.conf is empty or missing", func(c *cluster, _, s *machine) (*machine, remedy) {
		c.Must(os.Rename(s.Path(hbaFile), s.Path("pg_hba.conf~")))
		return s, func(w rig.Warning) {
			w.Do("write your rules", func() { c.Must(os.Link(s.Path("pg_hba.conf~"), s.Path(hbaFile))) })
		}
	}},
	{"stamp", "cannot update the stamp", func(c *cluster, p, s *machine) (*machine, remedy) {
		c.Must(os.Chmod(s.Path("pg/0/data/pg_replslot/cairn-stamp"), 0o400))
		p.psql(`\connect shop`, "insert into orders values ('an idle copy keeps its stamp')")
		return s, func(w rig.Warning) { w.Run(chownCommand) }
	}},
	{"write", "a test write has failed", func(c *cluster, _, s *machine) (*machine, remedy) {
		c.Must(os.Chmod(s.Path("pg/0/data/pg_wal"), 0o500))
		return s, func(w rig.Warning) { w.Run(chownCommand) }
	}},
	{"secrets", "can read the repository's keys", func(c *cluster, _, s *machine) (*machine, remedy) {
		options := s.config["backup"].(map[string]any)["pgbackrest"].(map[string]any)
		options["repo1-s3-key-secret"] = "hush-hush"
		s.restartAgent()
		return s, func(w rig.Warning) {
			// Only the package creates the group, and the unit adds the servers' user to it.
			w.Run(`chgrp cairn-agent \S+ && chmod [^,]+`, "cairn-agent", "$(id -gn "+superuser()+")")
			c.awaitProblem(noProblems)
			s.wantLog("hush-hush", 0)
			delete(options, "repo1-s3-key-secret")
		}
	}},
	{"secrets", "can read the repository's keys", func(c *cluster, _, s *machine) (*machine, remedy) {
		s.Write("pgbackrest.conf", fmt.Sprintf("[global]\nrepo1-path=%s\nrepo1-s3-key-secret=hush-hush\n"+
			"lock-path=%s\nlog-level-file=off\n", c.repository(), s.Path("pg/lock")))
		s.setKey("backup", map[string]any{"pgbackrest": map[string]any{"config": s.Path("pgbackrest.conf")}})
		return s, func(w rig.Warning) {
			w.Run(chownCommand)
			s.byHand("test", "-r", s.Path("pgbackrest.conf"))
			w.AwaitEnd()
			s.setKey("backup", c.backupSection())
		}
	}},
	{"secrets", "contains the value of API_TOKEN", func(c *cluster, _, s *machine) (*machine, remedy) {
		s.setKey("on_role_change", "API_TOKEN=hush-hush; test $API_TOKEN")
		return s, func(w rig.Warning) {
			s.Write("token", "hush-hush\n")
			assignment := w.Find(`API_TOKEN=\$\(.*?\)`, "FILE", s.Path("token"))
			w.Do("restart the agent", func() { s.setKey("on_role_change", assignment+"; test $API_TOKEN") })
		}
	}},
	{"password", "the agent would not start again", func(c *cluster, p, s *machine) (*machine, remedy) {
		s.usePassword(p, "first")
		c.Must(os.Remove(s.Path("password")))
		return s, func(w rig.Warning) {
			w.Do("put the password of role cairn into that file", func() { s.Write("password", "first\n") })
		}
	}},
	{"password", "has a new password", func(c *cluster, p, s *machine) (*machine, remedy) {
		s.usePassword(p, "first")
		s.Write("password", "second\n")
		return s, func(w rig.Warning) {
			w.Do("on the primary", func() { w.Machine = p.Machine })
			w.Run(`cairn-postgres psql .*`, `cairn'`, `cairn' <<<$'second\nsecond'`)
		}
	}},
	{"peers", "pg_hba.conf rejects connection", func(_ *cluster, _, s *machine) (*machine, remedy) {
		s.setKey("peers", "192.0.2.0/24")
		return s, func(w rig.Warning) { w.Do("the key peers", func() { s.setKey("peers", "127.0.0.0/8") }) }
	}},
	{"peers", "refuses that login too", func(c *cluster, p, _ *machine) (*machine, remedy) {
		c.pause() // or else the agent repairs the role
		p.psql("alter role cairn nologin")
		return p, func(w rig.Warning) {
			w.Do("is not permitted to log in", func() { p.psql("alter role cairn login") })
			w.AwaitEnd()
			c.Cairn("shard", "resume", "pg/0")
		}
	}},
	{"unchecked", "cannot check whether a failover", func(c *cluster, p, _ *machine) (*machine, remedy) {
		p.psql("alter view pg_hba_file_rules rename to hidden")
		return p, func(w rig.Warning) {
			w.Do(`"pg_hba_file_rules"`, func() { p.psql("alter view hidden rename to pg_hba_file_rules") })
		}
	}},
	{"unchecked", "cannot check whether a failover", func(c *cluster, p, _ *machine) (*machine, remedy) {
		_, err := p.Shell(`cairn-postgres psql -c 'begin; lock pg_subscription; select pg_sleep(600)' &>/dev/null &`)
		c.Must(err)
		return p, func(w rig.Warning) {
			w.Text = w.Run(`cairn-postgres psql -c ".*"`)
			pid, _, _ := strings.Cut(w.Find(`\d+ \| pg_subscription`), " ")
			p.psql("select pg_terminate_backend(" + pid + ")")
		}
	}},
	{"slots", "a copy waits for its slot", func(c *cluster, p, _ *machine) (*machine, remedy) {
		p.psql(`select pg_create_physical_replication_slot('spare_' || n) from generate_series(1,
		        current_setting('max_replication_slots')::int - (select count(*) from pg_replication_slots)) n`)
		c.replaceSlotOfStandby("spare_0")
		return p, func(w rig.Warning) {
			c.Must(rig.Contains(w.Run(`cairn-postgres psql -c "select slot_name[^"]*"`), "spare_1"))
			w.Run(dropCommand, "NAME", "spare_1")
			w.AwaitEnd()
			p.psql("select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name ~ '^spare'")
		}
	}},
	{"unusable-slots", "slot forgotten", func(c *cluster, p, _ *machine) (*machine, remedy) {
		setParameters := func(parameters map[string]any) {
			p.config["parameters"] = parameters
			_, err := p.agent("reload")
			c.Must(err)
		}
		setParameters(map[string]any{"max_slot_wal_keep_size": "128MB", "wal_keep_size": "0"})
		p.psql("select pg_create_physical_replication_slot('forgotten', true)")
		c.Await("the loss of the slot", func() error {
			return rig.Contains(p.psql(sqlEndSegment, "checkpoint",
				"select wal_status from pg_replication_slots where slot_name = 'forgotten'"), "lost")
		})
		setParameters(nil)
		return p, func(w rig.Warning) { w.Run(dropCommand) }
	}},
	{"subscriptions", "may lose rows of subscription", func(c *cluster, _, s *machine) (*machine, remedy) {
		const name = `"Bob's $feed"` // which both SQL and the shell must quote
		module := s.config["module"]
		s.setKey("module", "none")
		c.transfer(s)
		s.psql(`\connect shop`, "create subscription "+name+" connection 'port=1' publication p with (connect = off)",
			"alter subscription "+name+" enable")
		return s, func(w rig.Warning) {
			w.Run(`cairn-postgres psql .*`)
			w.AwaitEnd()
			s.psql(`\connect shop`, "alter subscription "+name+" disable")
			s.setKey("module", module)
		}
	}},
	{"resumed", "the paused replay was resumed", func(c *cluster, p, s *machine) (*machine, remedy) {
		s.psql("select pg_wal_replay_pause()")
		s.AwaitWarning("replay is paused")
		p.Kill()
		c.successor(p).psql(`\connect shop`, "insert into orders values ('needs the paused standby')")
		p.start()
		return s, func(w rig.Warning) { w.Run(reloadCommand) }
	}},
	{"wal-directory", "the WAL stays in the data directory", func(c *cluster, _, s *machine) (*machine, remedy) {
		c.Must(os.Mkdir(s.Path("wal"), 0o555)) // like a new disk, which belongs to root
		s.setKey("wal_directory", s.Path("wal"))
		return s, func(w rig.Warning) {
			w.Run(`install -d [^;]+`)
			w.Do("restart the agent", s.restartAgent)
			c.healthy()
			s.wantWAL(1)
		}
	}},
}

const sqlEndSegment = "select pg_logical_emit_message(true, 'test', 'fill'), pg_switch_wal()"

// setKey changes a key of the agent's file, and restarts the agent.
func (m *machine) setKey(key string, value any) {
	m.cluster.Helper()
	m.config[key] = value
	m.restartAgent()
}

// usePassword gives the role cairn a password, and the machine a password_file.
func (m *machine) usePassword(primary *machine, password string) {
	m.cluster.Helper()
	primary.psql("alter role cairn password '" + password + "'")
	m.Write("password", password+"\n")
	m.setKey("password_file", "password")
	m.cluster.healthy()
}

// replaceSlotOfStandby drops the slot of a standby on the primary, and creates another slot before the agent reacts.
func (c *cluster) replaceSlotOfStandby(name string) {
	c.Helper()
	p := c.primary()
	s := c.others(p)[0]
	slot := s.psql("show primary_slot_name")
	s.SignalMatching("walreceiver", syscall.SIGSTOP) // or else it would take the slot again at once
	p.psql(fmt.Sprintf(`
		select pg_terminate_backend(active_pid, 10000) from pg_replication_slots where slot_name = '%s';
		select pg_drop_replication_slot('%[1]s'), pg_create_physical_replication_slot('%s')`, slot, name))
	s.SignalMatching("walreceiver", syscall.SIGCONT)
}
