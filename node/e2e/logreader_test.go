package e2e

import (
	"bufio"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"
)

// TestNodeOutlivesTheReaderOfItsLog: a log that goes to a pipe without a reader, as after cairn start 2>&1 | head, does
// not end the node.
func TestNodeOutlivesTheReaderOfItsLog(t *testing.T) {
	addr := freeAddrs(t, 1)[0]
	cmd := exec.Command(binary, "start", "--store", t.TempDir(), "--listen", addr)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	log, err := cmd.StderrPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() {
		_ = cmd.Process.Kill() // it has ended if the test went well
		_ = cmd.Wait()
	}()
	for lines := bufio.NewScanner(log); !strings.Contains(lines.Text(), "node started"); {
		if !lines.Scan() {
			t.Fatalf("the log has ended before the node started: %v", lines.Err())
		}
	}
	if err := log.Close(); err != nil {
		t.Fatal(err)
	}
	for _, args := range [][]string{{"init"}, {"status"}} { // an init logs many lines
		if out, err := run(20*time.Second, append(args, "--host", addr)...); err != nil {
			t.Fatalf("cairn %s: %v: %s", args[0], err, out)
		}
	}
}
