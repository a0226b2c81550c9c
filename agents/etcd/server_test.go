package etcd

import (
	"bytes"
	"log/slog"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/process"
)

// Each start may make the leader send a snapshot.
func TestFailingServerIsStartedLessOften(t *testing.T) {
	starts := make(chan time.Time, 100)
	log := slog.New(slog.NewTextHandler(startRecorder(starts), nil))
	startAlone(t, Config{Program: "false"}, "127.77.0.1:23790", log)
	first, _, third := <-starts, <-starts, <-starts
	if got, want := third.Sub(first), 3*retryInterval; got < want {
		t.Errorf("three starts took %s, want at least %s", got, want)
	}
}

// startRecorder is a log that reports when etcd is started.
type startRecorder chan<- time.Time

func (r startRecorder) Write(line []byte) (int, error) {
	if bytes.Contains(line, []byte("starting etcd")) {
		r <- time.Now()
	}
	return len(line), nil
}

// startAlone opens a storage in a new directory, and bootstraps a cluster with one member.
func startAlone(t *testing.T, cfg Config, endpoint string, log *slog.Logger) (*Storage, shard.RaftMember) {
	cfg.Directory, cfg.Listen = t.TempDir(), endpoint
	s, err := Open(cfg, log)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close(t.Context()) })
	m := shard.RaftMember{
		Identity: shard.Identity{Cluster: 1, Member: 1},
		Mode:     shard.Bootstrap,
		Voters:   []shard.Peer{{Member: 1, Endpoint: endpoint}},
		Notify:   func() {},
	}
	if err := s.Start(t.Context(), m); err != nil {
		t.Fatal(err)
	}
	return s, m
}

// Neither a new process nor Cairn's repeated Start must make the copy look alive.
func TestFailingServerStaysDownAfterStart(t *testing.T) {
	starts := make(chan time.Time, 100)
	log := slog.New(slog.NewTextHandler(startRecorder(starts), nil))
	s, m := startAlone(t, Config{Program: "false"}, "127.77.0.3:23790", log)
	for range maxExits + 1 {
		<-starts
	}
	if err := s.Start(t.Context(), m); err != nil {
		t.Fatal(err)
	}
	if all, _ := s.Status(t.Context()); all[0].Conditions.Reason(shard.Down) == "" {
		t.Errorf("got %+v, want the copy to be down", all[0].Conditions)
	}
	if found, err := s.Check(t.Context(), 0); err != nil || len(found) < 2 {
		t.Errorf("Check: got %+v and %v, want also that the server does not answer", found, err)
	}
}

func TestSilentServerIsRestartedOnlyIfItDoesNoWork(t *testing.T) {
	var loading, suspended outage
	for i := range int64(maxIdlePolls + 1) {
		advances := loading.onSilence(process.State{State: "S", Work: uint64(i + 1)}, (i+1)*progressBytes)
		if advances != (i > 0) || suspended.onSilence(process.State{State: "T", Work: 7}, 100+i) {
			t.Fatalf("poll %d: got %+v and %+v, want progress only of the first", i, loading, suspended)
		}
	}
	if loading.idlePolls > 0 || suspended.idlePolls < maxIdlePolls {
		t.Errorf("got %+v and %+v, want only the second to be idle", loading, suspended)
	}
}
