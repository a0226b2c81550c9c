//go:build servers

package postgres_test

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cairndb/cairn/internal/rig"
)

// The statement has read the agent's former parameters, and stalls before it writes them back.
func TestStalledAlterSystemKeepsChangeOfAgent(t *testing.T) {
	c, m := startAlone(t, func(m *machine) { m.parameters["work_mem"] = "5MB" })
	const file = "pg/0/data/postgresql.auto.conf"
	// A lease on the temporary file delays its opening. The agent takes so old a file for the remains of a crash.
	temporary, longAgo := m.Path(file+".tmp"), time.Now().Add(-time.Hour)
	m.byHand("touch", temporary)
	c.Must(os.Chtimes(temporary, longAgo, longAgo))
	lease, err := os.Open(temporary)
	c.Must(err)
	defer lease.Close()
	_, err = unix.FcntlInt(lease.Fd(), unix.F_SETLEASE, unix.F_RDLCK)
	c.Must(err)
	altered := make(chan struct{})
	go func() {
		defer close(altered)
		_, _ = m.query("alter system set lock_timeout = '77s'") // the agent may end the session
	}()
	c.Await("ALTER SYSTEM to open the file", func() error {
		if kind, err := unix.FcntlInt(lease.Fd(), unix.F_GETLEASE, 0); err != nil || kind != unix.F_UNLCK {
			return errors.Join(err, errors.New("the lease is not contested"))
		}
		return nil
	})

	m.parameters["work_mem"] = "6MB"
	reloaded := make(chan error, 1)
	go func() {
		_, err := m.agent("reload")
		reloaded <- err
	}()
	c.Await("the agent to wait for the statement", func() error {
		if len(reloaded) > 0 {
			t.Fatalf("the reload returned %v during ALTER SYSTEM, want it to wait", <-reloaded)
		}
		return rig.Contains(m.Read("pg/agent.log"), "ending a session whose ALTER SYSTEM")
	})
	c.Must(lease.Close())
	<-altered
	c.Must(<-reloaded)
	if got := m.Read(file); !strings.Contains(got, "77s") || strings.Contains(got, "5MB") {
		t.Errorf("got\n%s\nwant the changes of both the statement and the agent", got)
	}
	m.wantLog("in postgresql.auto.conf: set parameters", 0)
}

// The statement holds the lock of the parameters while it waits for a catalog.
func TestBlockedAlterSystemDoesNotBlockAgent(t *testing.T) {
	c, m := startAlone(t, func(*machine) {})
	m.exec("create role ordinary")
	_, err := query(m.session(), "begin", "lock pg_parameter_acl")
	c.Must(err)
	altered := make(chan error, 1)
	go func() {
		_, err := m.query("set role ordinary", "alter system set lock_timeout = '77s'")
		altered <- err
	}()
	m.awaitValue("select count(*) from pg_stat_activity where query ^@ 'alter system' and wait_event = 'relation'", "1")
	m.parameters["work_mem"] = "6MB"
	_, err = m.agent("reload")
	c.Must(err)
	m.awaitValue("show work_mem", "6MB")
	c.Must(rig.Contains(fmt.Sprint(<-altered), "terminating connection"))
}
