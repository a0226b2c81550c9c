package main

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
)

var releases = flag.String("releases", "", "`DIR` with the releases last, current and next, from test.sh")

// waitTimeout limits each wait. It is far more than a busy machine needs.
const waitTimeout = 3 * time.Minute

// sandbox returns a directory in memory. It skips the test unless test.sh has started it in namespaces, where its
// mounts, ports and processes affect nothing else.
func sandbox(t *testing.T) string {
	if *releases == "" || os.Getpid() != 1 {
		t.Skip("run make test-packages")
	}
	t.Parallel()
	dir := filepath.Join(*releases, t.Name())
	mount(t, dir, "-t", "tmpfs", "-o", "mode=755", "tmpfs")
	// Each machine takes hundreds of megabytes, so the machines of all tests would not fit into memory together.
	t.Cleanup(func() { run(t, exec.Command("umount", "--lazy", dir)) })
	return dir
}

// mount creates a directory, and runs mount on it.
func mount(t *testing.T, dir string, args ...string) {
	t.Helper()
	must(t, os.MkdirAll(dir, 0o755))
	run(t, exec.Command("mount", append(args, dir)...))
}

// artifact returns the path of the release's only file cairn_*suffix, and the release's version.
func artifact(t *testing.T, release, suffix string) (path, version string) {
	t.Helper()
	paths, _ := filepath.Glob(filepath.Join(*releases, release, "cairn_*"+suffix)) // the pattern is valid
	if len(paths) != 1 {
		t.Fatalf("release %s: got files %v, want one that ends with %s", release, paths, suffix)
	}
	return paths[0], strings.Split(filepath.Base(paths[0]), "_")[1]
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// run runs a command that must succeed, and returns its output.
func run(t *testing.T, cmd *exec.Cmd) string {
	t.Helper()
	out, err := output(cmd)
	must(t, err)
	return strings.TrimSpace(out)
}

// start starts a server, whose log is printed if the test fails. stop sends SIGTERM, and expects the exit code 0.
func start(t *testing.T, cmd *exec.Cmd) (stop func()) {
	t.Helper()
	log, err := os.CreateTemp(*releases, "log")
	must(t, err)
	cmd.Stdout, cmd.Stderr = log, log
	must(t, cmd.Start())
	t.Cleanup(func() {
		_ = cmd.Process.Kill() // it may have ended
		if text, _ := os.ReadFile(log.Name()); t.Failed() {
			t.Logf("%s:\n%s", cmd, text)
		}
	})
	return func() {
		t.Helper()
		must(t, cmd.Process.Signal(syscall.SIGTERM))
		must(t, cmd.Wait())
	}
}

// await repeats a check until it passes.
func await(t *testing.T, check func() error) {
	t.Helper()
	for deadline, tick := time.Now().Add(waitTimeout), time.Tick(200*time.Millisecond); ; <-tick {
		err := check()
		if err == nil {
			return
		} else if time.Now().After(deadline) {
			t.Fatal(err)
		}
	}
}

// checkOutput returns an error unless the command succeeds and its output contains want.
func checkOutput(cmd *exec.Cmd, want string) error {
	got, err := output(cmd)
	if err == nil && !strings.Contains(got, want) {
		return fmt.Errorf("%s: got %q, want %q in it", cmd, got, want)
	}
	return err
}
