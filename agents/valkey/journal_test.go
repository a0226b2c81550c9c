package valkey

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
)

var durable = map[string]string{"appendonly": "yes", "appendfsync": "always"}

// newJournaled returns a server whose append-only file is known to be complete.
func newJournaled(t *testing.T) *simulated {
	s := newSimulated(t, durable)
	s.write(snapshotFile, "older data")
	s.must(s.update(s.Context()))
	s.do(func() { s.endRewrite(1) })
	s.observe()
	return s
}

// loadsJournal reports whether the server that a new agent starts would load the append-only file.
func (s *simulated) loadsJournal(orderly bool) bool {
	s.Helper()
	s.replaceDriver()
	_, err := s.Command(orderly)
	s.must(err)
	text, err := os.ReadFile(filepath.Join(s.server.Dir, configFile))
	s.must(err)
	return strings.HasSuffix(strings.Split(string(text), "\nbind ")[0], `appendonly "yes"`) // the last line counts
}

func TestServerLoadsFileWithLatestData(t *testing.T) {
	fullCopy := func(s *simulated) { s.do(s.beginFirstRewrite) }
	for name, c := range map[string]struct {
		event         func(*simulated)
		orderly, want bool
	}{
		"crash":        {func(*simulated) {}, false, true},
		"orderly stop": {func(*simulated) {}, true, false},
		"orderly stop, and the snapshot is deleted": {func(s *simulated) {
			s.must(os.Remove(filepath.Join(s.server.DataDir, snapshotFile)))
		}, true, true},
		"crash, and the manifest is deleted": {func(s *simulated) {
			s.must(os.Remove(filepath.Join(s.server.DataDir, manifestFile)))
		}, false, false},
		"crash during an ordinary rewrite": {func(s *simulated) {
			s.set("aof_rewrite_in_progress:1")
			s.observe()
		}, false, true},
		"crash while a full copy arrives": {func(s *simulated) {
			s.set("aof_enabled:0", "master_sync_in_progress:1")
			s.observe()
		}, false, true},
		"crash after a full copy that the agent has missed": {fullCopy, false, false},
		"crash after the rewrite of a full copy has failed": {func(s *simulated) {
			s.set("aof_rewrite_scheduled:1", "aof_last_bgrewrite_status:err")
			s.observe()
		}, false, false},
		"crash before the agent has seen the end of a first rewrite": {func(s *simulated) {
			fullCopy(s)
			s.observe()
			s.do(func() { s.endRewrite(2) })
		}, false, true},
		"crash soon after an orderly restart": {func(s *simulated) { s.loadsJournal(true) }, false, false},
		"crash after the first rewrite of an orderly restart": {func(s *simulated) {
			s.loadsJournal(true)
			s.do(func() { s.endRewrite(2) })
		}, false, true},
		"crash after appendonly was turned off": {func(s *simulated) {
			s.configure(nil, Document{})
			s.set("aof_enabled:0")
			s.observe()
			s.do(func() { s.endRewrite(2) }) // a client may run BGREWRITEAOF
		}, false, false},
	} {
		t.Run(name, func(t *testing.T) {
			s := newJournaled(t)
			c.event(s)
			s.want(s.loadsJournal(c.orderly) == c.want, "want the append-only file: %t", c.want)
			s.set("db0:keys=1")
			s.want(s.observe().PositionLost == c.want, "want PositionLost %t", c.want)
		})
	}
}

func TestSnapshotOfDataFromJournalStaysRecent(t *testing.T) {
	s := newJournaled(t)
	s.loadsJournal(false)
	s.loadsJournal(true)
	s.want(!s.observe().PositionLost, "an empty server passes for recent")
	s.set("db0:keys=1")
	s.want(s.observe().PositionLost, "the data passes for old")
}

func TestServerDoesNotStartWithoutRecordOfItsFile(t *testing.T) {
	s := newJournaled(t)
	s.failRecord()
	_, err := s.Command(true)
	s.wantError(err, recordFile)
}

func TestServerIsPromotedAfterFirstRewrite(t *testing.T) {
	s := newSimulated(t, durable)
	polls := 0
	s.before("INFO persistence", func() {
		polls++
		if polls == 6 {
			s.endRewrite(1)
			s.commands = append(s.commands, "rewritten")
		}
	})
	s.before("CAIRN.LEAD", func() { s.want(s.stored().Journaled, "the record lacks the append-only file") })
	s.must(s.Lead(s.Context(), s.copyAt(5), shard.Position{}))
	s.wantCommands("CONFIG SET appendfsync always", "CONFIG SET appendonly yes", "rewritten", "CAIRN.LEAD 5")
}

func TestServerIsNotPromotedWithoutJournal(t *testing.T) {
	for name, c := range map[string]struct {
		event func(*simulated)
		want  string
	}{
		"slow rewrite": {func(*simulated) {}, ""},
		"refused":      {func(s *simulated) { s.refused = "CONFIG SET appendonly" }, "ERR refused"},
		"failed rewrite": {func(s *simulated) {
			s.before("INFO", func() {
				s.setLocked("aof_rewrite_in_progress:0", "aof_rewrite_scheduled:1", "aof_last_bgrewrite_status:err")
			})
		}, "cannot create"},
		"no record": {(*simulated).failRecord, recordFile},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSimulated(t, durable)
			c.event(s)
			ctx, cancel := context.WithTimeout(s.Context(), time.Minute)
			defer cancel()
			if c.want == "" {
				s.before("INFO", func() { time.AfterFunc(50*time.Millisecond, cancel) })
			}
			s.wantError(s.Lead(ctx, s.copyAt(5), shard.Position{}), c.want)
			s.wantCommands("!CAIRN.LEAD")
		})
	}
}

// The server refuses if it cannot fork, for example.
func TestRefusedJournalIsRequestedAgain(t *testing.T) {
	s := newSimulated(t, durable)
	s.do(func() { s.refused = "CONFIG SET appendonly" })
	s.wantError(s.Lead(s.Context(), s.copyAt(5), shard.Position{}), "")
	s.do(func() { s.refused = "" })
	s.must(s.update(s.Context()))
	i, err := s.local.info(s.Context(), "persistence")
	s.want(err == nil && i.hasJournal(), "the server has no append-only file (%v)", err)
}

// The first document may turn on TLS, users and the append-only file, and has to wait for the certificate.
func TestServerIsNotPromotedBeforeItsFirstDocument(t *testing.T) {
	s := newReplicaAt(t, 100)
	s.machine.cfg.Directory = t.TempDir()
	a := &Agent{machine: s.machine}
	s.wantError(a.Configure(s.Context(), shard.Config{Settings: []byte(`{"tls": "on"}`)}), errNoCertificate.Error())
	s.wantError(s.Lead(s.Context(), s.copyAt(5), shard.Position{Epoch: 3, Offset: 100}), errNoCertificate.Error())
	s.wantCommands("!CAIRN.LEAD")
}

func TestFirstRewriteHoldsUpHandOverAndRollout(t *testing.T) {
	replica, primary := newReplicaAt(t, 100), newPrimary(t)
	for _, s := range []*simulated{replica, primary} {
		s.configure(durable, Document{})
		s.must(s.update(s.Context()))
		s.want((s.observe().Fault != "") == (s == replica), "want a fault only on the replica")
		s.wantError(s.checkJournal(), "rewritten")
		s.do(func() { s.endRewrite(1) })
		s.want(s.observe().Fault == "" && s.checkJournal() == nil, "the complete file is not noticed")
	}
}
