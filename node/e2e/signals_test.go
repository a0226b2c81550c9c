package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// TestNodeSurvivesHangup: SIGHUP and the user signals end neither a node nor its launcher.
func TestNodeSurvivesHangup(t *testing.T) {
	for name, flags := range map[string][]string{"node": nil, "launcher": {"--binaries", t.TempDir()}} {
		t.Run(name, func(t *testing.T) {
			c := startCluster(t, 1, flags...)
			p := c.procs[0]
			for _, s := range []syscall.Signal{syscall.SIGUSR1, syscall.SIGUSR2, syscall.SIGPIPE, syscall.SIGHUP} {
				if err := p.cmd.Process.Signal(s); err != nil {
					t.Fatal(err)
				}
			}
			c.eventually(20*time.Second, func() error {
				if !strings.Contains(p.log.String(), "ignoring SIGHUP") {
					return fmt.Errorf("the log does not mention the signal:\n%s", p.log)
				}
				return nil
			})
			if code := p.term(); code != 0 || !strings.Contains(p.log.String(), "msg=stopping") {
				t.Errorf("after SIGTERM: got exit code %d, want 0 and a line about the stop:\n%s", code, p.log)
			}
		})
	}
}

// TestNodeWithFullLogPipe: a node whose log is never read serves. After its store is deleted, it exits with the code
// that prevents a restart, although no client writes and it cannot print the reason.
func TestNodeWithFullLogPipe(t *testing.T) {
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	defer w.Close()
	size, err := unix.FcntlInt(w.Fd(), unix.F_GETPIPE_SZ, 0)
	if err == nil {
		_, err = w.Write(make([]byte, size))
	}
	if err != nil {
		t.Fatal(err)
	}
	addr, store := freeAddrs(t, 1)[0], filepath.Join(t.TempDir(), "store")
	cmd := exec.Command(binary, "start", "--store", store, "--listen", addr)
	cmd.Stdout, cmd.Stderr, cmd.SysProcAttr = w, w, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	kill := func() { _ = cmd.Process.Kill() } // it has ended if the test went well
	defer kill()
	if out, err := run(20*time.Second, "init", "--host", addr); err != nil {
		t.Fatalf("cairn init: %v: %s", err, out)
	}
	if err := os.Rename(store, store+".old"); err != nil {
		t.Fatal(err)
	}
	defer time.AfterFunc(time.Minute, kill).Stop()
	if err := cmd.Wait(); cmd.ProcessState.ExitCode() != 10 {
		t.Errorf("got %v, want exit code 10", err)
	}
}
