package supervisor

import (
	"context"
	"errors"
	"os"
	"testing"
	"time"
)

func TestStopWaitsOnlyForAgentThatItHasStopped(t *testing.T) {
	cfg := &Config{Directory: t.TempDir()}
	lock, err := cfg.lockDirectory()
	if err != nil {
		t.Fatal(err)
	}
	pid, err := os.ReadFile(cfg.pidFile())
	if err != nil {
		t.Fatal(err)
	}
	brief, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if err := cfg.awaitExit(brief, pid); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("while the agent runs: got %v, want a time-out", err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if err := cfg.awaitExit(ctx, []byte("0\n")); err != nil {
		t.Errorf("after the next agent has taken the lock: %v", err)
	}
	if err := errors.Join(lock.Close(), cfg.awaitExit(ctx, pid)); err != nil {
		t.Errorf("after the agent has exited: %v", err)
	}
}
