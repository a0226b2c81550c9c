package etcd

import (
	"bytes"
	"log/slog"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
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
