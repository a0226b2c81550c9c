//go:build servers

package postgres_test

import (
	"syscall"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/internal/rig"
)

// The reader never waits for its client, so only the module can tell it that the postmaster has died.
//
//test:sanitizers
func TestCommitStaysInvisibleWhenPostmasterDies(t *testing.T) {
	c := startCluster(t, nil)
	p := c.primary()
	p.stallReplication()
	writer, reader, read := p.session(), p.session(), make(chan error, 1)
	written := make(chan struct{})
	go func() {
		defer close(written)
		_, _ = query(writer, "insert into t values ('lost')") // it never gets an answer
	}()
	go func() {
		_, err := query(reader, `do $$ begin while not exists (select from t) loop end loop; raise 'visible'; end $$`)
		read <- err
	}()
	p.awaitValue(`select count(*) from pg_stat_activity
		where wait_event = 'SyncRep' or state = 'active' and starts_with(query, 'do ')`, "2")
	// The agent would kill the reader. The lease must outlast the agent's suspension, so nothing comes in between.
	postmaster := p.postmaster()
	p.Suspend(rig.Agent)
	p.SignalPIDs(syscall.SIGKILL, postmaster)
	const postmasterExit, noLease = "57P01", "57P03" // on a busy machine, the lease may end first
	if err := <-read; !session.HasCode(err, postmasterExit, noLease) {
		t.Errorf("the reader got %v, want it to be fenced", err)
	}
	<-written
}
