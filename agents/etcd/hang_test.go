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
	"github.com/cairndb/cairn/shard/supervisor/health"
)

// The server never answers, and a named pipe makes the agent's next write block as it would on a hung disk.
func TestStatusReportsHungServerWhileWriteHangs(t *testing.T) {
	cfg := Config{Program: "sh", Flags: []string{"-c", "echo started; exec sleep 600"}}
	s, m := startAlone(t, cfg, "127.77.0.2:23790", slog.New(slog.DiscardHandler))
	dir := s.cfg.Directory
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

	pipe := filepath.Join(dir, "0", membershipFile)
	if err := errors.Join(os.Remove(pipe), syscall.Mkfifo(pipe, 0o600)); err != nil {
		t.Fatal(err)
	}
	silent, err := os.OpenFile(pipe, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	m.Peers = m.Voters
	started := make(chan error, 1)
	go func() { started <- s.Start(t.Context(), m) }()
	defer func() {
		_ = silent.Close()
		<-started
	}()

	await("a warning", func() bool {
		all, _ := s.Status(t.Context())
		return all[0].Conditions.Reason(shard.Unfit) != ""
	})
	await("the state", func() bool { return s.Reports()[0].State == health.StateUnresponsive })
	if len(started) > 0 {
		t.Error("Start has returned, want it to hang")
	}
}
