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

// These cases are about the agent's file, and about the files and programs that the agent needs.

func TestAdviceAboutAgentEndsWarnings(t *testing.T) {
	startAsSetUp(t, initial.Layout{Replicas: 3, Backups: true}).followAdvice(agentCases)
}

var agentCases = []warningCase{
	{"backup-options", "unknown options (repo1-retension-diff)", withBackupOption("repo1-retension-diff")},
	{"backup-options", "ignores archive-push-queue-max", withBackupOption("archive-push-queue-max")},
	{"certificate", "cannot store the certificates", func(c *cluster, _, s *machine) (*machine, remedy) {
		c.Must(os.Chmod(s.Path("pg/tls"), 0o500))
		old := s.Read("pg/tls/server.pem")
		c.Cairn("ca", "rotate", "--group", "pg")
		return s, func(w rig.Warning) {
			w.Run(chownCommand)
			c.awaitProblem(noProblems)
			if s.Read("pg/tls/server.pem") == old {
				c.Error("the warning has ended, but the server has its old certificate")
			}
		}
	}},
	{"hook", "on_role_change has failed", func(c *cluster, _, s *machine) (*machine, remedy) {
		hook, roles := s.Path("hook"), s.ownDir("roles")
		s.Write("hook", "#!/bin/sh\ntouch "+roles+"/$CAIRN_PREVIOUS_ROLE-to-$CAIRN_ROLE\n")
		s.config["on_role_change"] = hook
		s.restartAgent()
		return s, func(w rig.Warning) {
			w.Do("the agent's log", func() { s.awaitLog(hook + ": Permission denied") })
			w.Do("correct the hook", func() { c.Must(os.Chmod(hook, 0o755)) })
			w.Do("restart the agent", s.restartAgent)
			s.awaitFiles("roles/none-to-standby", 1)
		}
	}},
	{"module", "without the module", func(_ *cluster, _, s *machine) (*machine, remedy) {
		withoutModule(s)
		s.restartAgent()
		return s, func(w rig.Warning) {
			w.Do("remove the key module", func() { delete(s.config, "module") })
			w.Do("restart the agent", s.restartAgent)
			s.wantModule()
		}
	}},
	{"module", "without the module", func(_ *cluster, _, s *machine) (*machine, remedy) {
		s.Kill()
		s.installWithoutModule()
		s.start()
		return s, func(w rig.Warning) {
			w.Run(`cairn-postgres install-module --bin-dir [^,]+`)
			w.Do("restart the agent", s.restartAgent)
			s.wantModule()
		}
	}},
}

// withBackupOption returns a warningCase.inject that adds an option of pgBackRest to the file of a standby.
func withBackupOption(name string) func(c *cluster, _, s *machine) (*machine, remedy) {
	return func(_ *cluster, _, s *machine) (*machine, remedy) {
		options := s.config["backup"].(map[string]any)["pgbackrest"].(map[string]any)
		options[name] = 2
		s.restartAgent()
		return s, func(w rig.Warning) {
			w.Do("the agent's file", func() { delete(options, name) })
			w.Do("restart the agent", s.restartAgent)
		}
	}
}

func (m *machine) wantModule() {
	m.cluster.Helper()
	m.cluster.healthy()
	m.wantValue("select count(*) from pg_settings where name = 'cairn.lease_file'", "1")
}

// installWithoutModule gives the machine private installations of Cairn and PostgreSQL that lack the module. The
// programs of PostgreSQL find their other directories by relative paths.
func (m *machine) installWithoutModule() {
	root := m.Path("root")
	_, err := m.Shell(fmt.Sprintf(`
		root=%s tools=%s bin=%s
		mkdir -p $root$bin
		cp $tools/cairn $tools/cairn-postgres $root
		cp -RL $bin/. $root$bin
		for dir in $($bin/pg_config --pkglibdir --sharedir --includedir --includedir-server); do
			if ! [ -e $root$dir ]; then
				mkdir -p $root$dir
				cp -Rs $dir/. $root$dir
			fi
		done
		case $($root$bin/pg_config --pkglibdir) in $root/*) ;; *) exit 1;; esac
		rm -f $($root$bin/pg_config --pkglibdir)/cairn.so`, root, tools, *binDir))
	m.cluster.Must(err)
	delete(m.config, "module")
	m.Program, m.config["bin_dir"] = filepath.Join(root, "cairn"), root+*binDir
}
