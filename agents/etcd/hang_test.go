package etcd

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
	"github.com/cairndb/cairn/shard/supervisor/health"
)

// The server never answers, and a named pipe makes the agent's next write block as it would on a hung disk.
func TestStatusReportsHungServerWhileWriteHangs(t *testing.T) {
	dir := t.TempDir()
	s, err := Open(Config{
		Config:  supervisor.Config{Directory: dir},
		Program: "sh",
		Flags:   []string{"-c", "echo started; exec sleep 600"},
	}, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close(t.Context())
	self := shard.Member{Replica: 1, Voter: true, Endpoint: "127.77.0.2:23790"}
	c := shard.Copy{Replica: 1, Members: []shard.Member{self}, Notify: func() {}}
	if err := s.Follow(t.Context(), c); err != nil {
		t.Fatal(err)
	}
	await := func(what string, done func() bool) {
		t.Helper()
		reached := make(chan struct{})
		go func() {
			defer close(reached)
			for !done() && t.Context().Err() == nil {
				pause(t.Context(), pollInterval)
			}
		}()
		select {
		case <-reached:
		case <-time.After(30 * time.Second):
			t.Fatalf("timed out waiting for %s", what)
		}
	}
	await("the server", func() bool {
		log, _ := os.ReadFile(filepath.Join(dir, "0/etcd.log"))
		return len(log) > 0
	})

	pipe := filepath.Join(dir, "0/placement.json")
	if err := errors.Join(os.Remove(pipe), syscall.Mkfifo(pipe, 0o600)); err != nil {
		t.Fatal(err)
	}
	silent, err := os.OpenFile(pipe, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	followed := make(chan error, 1)
	go func() { followed <- s.Follow(t.Context(), c) }()
	defer func() {
		_ = silent.Close()
		<-followed
	}()

	await("a warning", func() bool {
		all, _ := s.Status(t.Context())
		return all[0].Conditions.Reason(shard.Unfit) != ""
	})
	await("the state", func() bool { return s.Reports()[0].State == health.StateUnresponsive })
	if len(followed) > 0 {
		t.Error("Follow has returned, want it to hang")
	}
}
