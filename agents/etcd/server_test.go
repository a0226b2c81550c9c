package etcd

import (
	"bytes"
	"log/slog"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
	"github.com/cairndb/cairn/shard/supervisor/process"
)

// A member that joins again and again makes the leader change its members and send a snapshot each time.
func TestFailingServerIsStartedLessOften(t *testing.T) {
	starts := make(chan time.Time, 100)
	log := slog.New(slog.NewTextHandler(startRecorder(starts), nil))
	s, err := Open(Config{Config: supervisor.Config{Directory: t.TempDir()}, Program: "false"}, log)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close(t.Context())
	self := shard.Member{Replica: 1, Voter: true, Endpoint: "127.77.0.1:23790"}
	c := shard.Copy{Replica: 1, Members: []shard.Member{self}, Notify: func() {}}
	if err := s.Follow(t.Context(), c); err != nil {
		t.Fatal(err)
	}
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

// Cairn calls Follow again after each failure. That must not make the copy look alive.
func TestFailingServerStaysDownAfterFollow(t *testing.T) {
	starts := make(chan time.Time, 100)
	log := slog.New(slog.NewTextHandler(startRecorder(starts), nil))
	s, err := Open(Config{Config: supervisor.Config{Directory: t.TempDir()}, Program: "false"}, log)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close(t.Context())
	self := shard.Member{Replica: 1, Voter: true, Endpoint: "127.77.0.3:23790"}
	c := shard.Copy{Replica: 1, Members: []shard.Member{self}, Notify: func() {}}
	for range maxExits + 1 {
		if err := s.Follow(t.Context(), c); err != nil {
			t.Fatal(err)
		}
		<-starts
	}
	if err := s.Follow(t.Context(), c); err != nil {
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
