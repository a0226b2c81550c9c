package main

import (
	"bufio"
	"context"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

func buildShardKV(t *testing.T) string {
	program := filepath.Join(t.TempDir(), "shardkv")
	build := exec.Command("go", "build", "-o", program, "../../examples/shardkv/cmd/shardkv")
	build.Env = append(os.Environ(), "CGO_ENABLED=0") // as released, also in make test SUITE=race
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build shardkv: %v\n%s", err, out)
	}
	return program
}

// TestDatabaseDemo follows the README: it starts the sample database, kills the first process, and writes again.
func TestDatabaseDemo(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	program := buildShardKV(t)
	ctx, stop := context.WithTimeout(t.Context(), 2*time.Minute)
	defer stop()
	out, in := io.Pipe()
	exit := make(chan int, 1)
	go func() {
		exit <- run(ctx, cli.Env{Out: in, Err: os.Stderr, Getenv: func(string) string { return "" }},
			[]string{"demo", "--database", program})
		_ = in.Close()
	}()
	addresses := demoAddresses(t, out)
	shardkv := func(args ...string) string {
		t.Helper()
		out, err := exec.CommandContext(ctx, program, append(args[:1:1],
			append([]string{"--cairn", strings.Join(addresses, ",")}, args[1:]...)...)...).CombinedOutput()
		if err != nil {
			t.Fatalf("shardkv %s: %v\n%s", strings.Join(args, " "), err, out)
		}
		return strings.TrimSpace(string(out))
	}
	shardkv("put", "greeting", "hello")
	stdout, stderr, code := cairn(t, nil, "demo", "kill", "demo1")
	if code != cli.ExitOK || !strings.Contains(stdout, "all shards have a leader again") ||
		!strings.Contains(stdout, "--host "+addresses[1]) {
		t.Fatalf("demo kill demo1: exit code %d, %q, %q", code, stdout, stderr)
	}
	for i := range 20 { // keys of many shards
		key := strings.Repeat("k", i+1)
		shardkv("put", key, "after")
		if got := shardkv("get", key); got != "after" {
			t.Errorf("get %s: got %q, want after", key, got)
		}
	}
	if got := shardkv("get", "greeting"); got != "hello" {
		t.Errorf("get greeting: got %q, want hello", got)
	}
	if stdout, stderr, code := cairn(t, nil, "demo", "kill", "--busiest"); code != cli.ExitOK ||
		!strings.Contains(stdout, "killed demo") {
		t.Errorf("demo kill --busiest: exit code %d, %q, %q", code, stdout, stderr)
	}
	if err := syscall.Kill(os.Getpid(), syscall.SIGHUP); err != nil { // the terminal is closed
		t.Fatal(err)
	}
	if code := <-exit; code != cli.ExitOK || ctx.Err() != nil {
		t.Errorf("demo: got exit code %d, context error %v; want 0 before the deadline", code, ctx.Err())
	}
}

func TestHotSpotDemoPrintsSplit(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	args := []string{"demo", "--hot-spot", "--nodes", "1", "--database", buildShardKV(t)}
	ctx, stop := context.WithTimeout(t.Context(), 2*time.Minute)
	defer stop()
	out, in := io.Pipe()
	exit := make(chan int, 1)
	go func() {
		exit <- run(ctx, cli.Env{Out: in, Err: os.Stderr, Getenv: func(string) string { return "" }}, args)
		_ = in.Close()
	}()
	for lines := bufio.NewScanner(out); lines.Scan(); {
		t.Log(lines.Text())
		if strings.Contains(lines.Text(), "is above split_load") {
			stop()
		}
	}
	if code := <-exit; code != cli.ExitOK || ctx.Err() != context.Canceled {
		t.Errorf("got exit code %d, context error %v; want 0 after a split", code, ctx.Err())
	}
}

func TestDemoReportsFailedDatabase(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	if _, stderr, code := cairn(t, nil, "demo", "--database", "false"); code != cli.ExitFailed ||
		!strings.Contains(stderr, "failed: exit status 1") {
		t.Errorf("got exit code %d, %q; want the failure of a process", code, stderr)
	}
}
