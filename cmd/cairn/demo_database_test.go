package main

import (
	"bufio"
	"context"
	"errors"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"sync"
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

// runningDemo is cairn demo --database with shardkv, in this process.
type runningDemo struct {
	t         *testing.T
	ctx       context.Context
	stop      context.CancelFunc // like Ctrl-C
	program   string
	addresses []string // of the nodes, as far as the demo has printed them
	lines     chan string
	exit      chan int
	stderr    strings.Builder // valid after the exit
}

func startDatabaseDemo(t *testing.T, flags ...string) *runningDemo {
	t.Setenv("TMPDIR", t.TempDir())
	d := &runningDemo{t: t, program: buildShardKV(t), lines: make(chan string, 1000), exit: make(chan int, 1)}
	d.ctx, d.stop = context.WithTimeout(t.Context(), 5*time.Minute)
	out, in := io.Pipe()
	var wg sync.WaitGroup
	wg.Go(func() {
		e := cli.Env{Out: in, Err: &d.stderr, Getenv: func(string) string { return "" }}
		d.exit <- run(d.ctx, e, append([]string{"demo", "--database", d.program}, flags...))
		_ = in.Close()
	})
	wg.Go(func() {
		defer close(d.lines)
		for lines := bufio.NewScanner(out); lines.Scan(); {
			t.Log(lines.Text())
			d.lines <- lines.Text()
		}
	})
	t.Cleanup(func() {
		d.stop()
		wg.Wait()
	})
	return d
}

// awaitLine reads the output up to a line that matches a pattern.
func (d *runningDemo) awaitLine(pattern string) {
	d.t.Helper()
	for line := range d.lines {
		d.addresses = append(d.addresses, regexp.MustCompile(`127\.0\.0\.1:\d+`).FindAllString(line, -1)...)
		if regexp.MustCompile(pattern).MatchString(line) {
			return
		}
	}
	d.t.Fatalf("the demo has ended without a line that matches %q: %s", pattern, &d.stderr)
}

// wantExit waits for the end of the demo, and checks its exit code and its error.
func (d *runningDemo) wantExit(code int, pattern string) {
	d.t.Helper()
	got := <-d.exit
	if got != code || !regexp.MustCompile(pattern).MatchString(d.stderr.String()) ||
		errors.Is(d.ctx.Err(), context.DeadlineExceeded) {
		d.t.Errorf("got exit code %d, %q, context error %v; want %d, %q", got, &d.stderr, d.ctx.Err(), code, pattern)
	}
}

// cairn runs a command that must succeed, and print something that matches a pattern.
func (d *runningDemo) cairn(command, pattern string) {
	d.t.Helper()
	stdout, stderr, code := cairn(d.t, nil, strings.Fields(command)...)
	if code != cli.ExitOK || !regexp.MustCompile(pattern).MatchString(stdout) {
		d.t.Fatalf("cairn %s: got exit code %d, %q, %q; want %q", command, code, stdout, stderr, pattern)
	}
}

func (d *runningDemo) shardkv(command string, args ...string) string {
	d.t.Helper()
	args = append([]string{command, "--cairn", strings.Join(d.addresses, ",")}, args...)
	out, err := exec.CommandContext(d.ctx, d.program, args...).CombinedOutput()
	if err != nil {
		d.t.Fatalf("shardkv %s: %v\n%s", strings.Join(args, " "), err, out)
	}
	return strings.TrimSpace(string(out))
}

// loseWrites deletes keys of the demo's load behind its back. It takes several, because the load may be about to
// overwrite one that it has already checked.
func (d *runningDemo) loseWrites() {
	d.t.Helper()
	const count = 5
	var items []string
	for len(items) < count {
		items = strings.Split(d.shardkv("scan", "verify/", "verify0"), "\n")
	}
	for _, item := range items[:count] {
		// The demo may have noticed the first loss, and ended.
		args := []string{"delete", "--cairn", strings.Join(d.addresses, ","), strings.Fields(item)[0]}
		ctx, cancel := context.WithTimeout(d.ctx, 10*time.Second)
		err := exec.CommandContext(ctx, d.program, args...).Run()
		cancel()
		if err != nil {
			d.t.Logf("shardkv %s: %v", strings.Join(args, " "), err)
			return
		}
	}
}

// TestDatabaseDemo follows the README: it starts the sample database, kills the first process, and writes again.
func TestDatabaseDemo(t *testing.T) {
	d := startDatabaseDemo(t)
	d.awaitLine("survives the loss of any zone")
	d.shardkv("put", "greeting", "hello")
	d.cairn("demo kill demo1", `(?s)all shards have a leader again.*--host `+d.addresses[1])
	if got := d.shardkv("get", "greeting"); got != "hello" {
		t.Errorf("get greeting: got %q, want hello", got)
	}
	if err := syscall.Kill(os.Getpid(), syscall.SIGHUP); err != nil { // the terminal is closed
		t.Fatal(err)
	}
	d.awaitLine(`clients in total: [1-9]\d* writes acknowledged, 0 lost`)
	d.wantExit(cli.ExitOK, "^$")
	_, stderr, code := cairn(t, nil, "demo", "heal")
	if code != cli.ExitFailed || !strings.Contains(stderr, "no demo") {
		t.Errorf("demo heal after the end: got exit code %d, %q; want a failure", code, stderr)
	}
}

func needLongDemo(t *testing.T) {
	if testing.Short() || runtime.GOOS != "linux" {
		t.Skip("takes up to a minute, and needs Linux to cut a zone off")
	}
}

// TestDemoPlay runs the commands that the demo suggests. A lost write then ends it.
func TestDemoPlay(t *testing.T) {
	needLongDemo(t)
	d := startDatabaseDemo(t)
	d.awaitLine("survives the loss of any zone")
	d.cairn("demo add", "started demo7 in zone a")
	d.awaitLine(`^ +\d+ s +\d+ +\d+ +[1-9]\d* +12 +12 +12 +12 `)
	d.cairn("demo kill --for-good", "(?s)will not return.*all shards have a leader again")
	d.awaitLine(`dead.* (lack|lacks) a copy|dead.* repair`)
	d.awaitLine(`dead.* survives the loss of any zone`)
	d.cairn("demo cut a", `(?s)all shards have a leader again.*does not answer, so open the console`)
	d.awaitLine(`cut.* (lack|lacks) a copy|cut.* repair`)
	d.cairn("demo heal", "all zones are connected")
	d.awaitLine(`survives the loss of any zone`)
	d.loseWrites()
	d.wantExit(3, `LOST \d ACKNOWLEDGED WRITE`)
}

func TestTourFailsIfWriteIsLost(t *testing.T) {
	needLongDemo(t)
	d := startDatabaseDemo(t, "--tour")
	d.awaitLine(`^1\. Grow`)
	d.loseWrites()
	d.wantExit(3, `(?s)LOST \d ACKNOWLEDGED WRITE.*a read found nothing`)
}

func TestTourFailsIfRepairDoesNotFinish(t *testing.T) {
	needLongDemo(t)
	d := startDatabaseDemo(t, "--tour", "--timeout", "60s")
	d.awaitLine(`^1\. Grow`)
	d.cairn("policy set replace_after=1h --host "+d.addresses[0], "")
	d.wantExit(4, `FAILED at step 3 \(Repair\): not finished after 1m0s: demo: PROMISE NOT KEPT`)
}

func TestHotSpotDemoPrintsSplit(t *testing.T) {
	d := startDatabaseDemo(t, "--hot-spot", "--nodes", "1")
	d.awaitLine("is above split_load")
	d.stop()
	d.wantExit(cli.ExitOK, "^$")
}

func TestDemoReportsFailedDatabase(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	if _, stderr, code := cairn(t, nil, "demo", "--database", "false"); code != cli.ExitFailed ||
		!strings.Contains(stderr, "failed: exit status 1") {
		t.Errorf("got exit code %d, %q; want the failure of a process", code, stderr)
	}
}
