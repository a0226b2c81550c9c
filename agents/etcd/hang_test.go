package etcd

import (
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
)

// The server never answers, and a named pipe makes the agent's next write block as it would on a hung disk.
func TestStatusReportsHungServerWhileWriteHangs(t *testing.T) {
	dir := t.TempDir()
	s, err := Open(Config{
		Dir:     dir,
		Command: []string{"sh", "-c", "echo started; exec sleep 600"},
		Logger:  slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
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

	pipe := filepath.Join(dir, "0/placement.tmp")
	if err := syscall.Mkfifo(pipe, 0o600); err != nil {
		t.Fatal(err)
	}
	full, err := os.OpenFile(pipe, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer full.Close()
	const moreThanFits = 4 << 20
	go func() { _, _ = full.Write(make([]byte, moreThanFits)) }()
	if _, err := full.Read(make([]byte, 1)); err != nil {
		t.Fatal(err)
	}
	followed := make(chan error, 1)
	go func() { followed <- s.Follow(t.Context(), c) }()
	defer func() { _, _ = io.CopyN(io.Discard, full, moreThanFits-1) }()

	await("a warning", func() bool {
		all, _ := s.Status(t.Context())
		return len(all[0].Warnings) > 0
	})
	if len(followed) > 0 {
		t.Errorf("Follow has returned %v, want it to hang", <-followed)
	}
}
