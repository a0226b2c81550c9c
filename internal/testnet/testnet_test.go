package testnet

import (
	"context"
	"errors"
	"net"
	"os"
	"os/exec"
	"testing"
	"time"
)

func newNetwork(t *testing.T, machines int) *Network {
	if err := Check(); err != nil {
		t.Skipf("SKIPPED: network namespaces are not available: %v", err)
	}
	n, err := New(machines)
	if err != nil {
		t.Fatal(err)
	}
	return n
}

func TestNewRemovesOnlyAbandonedNetworks(t *testing.T) {
	used, abandoned := newNetwork(t, 1), newNetwork(t, 1)
	defer used.Remove()
	left := exec.Command("nsenter", "--net="+abandoned.Path(0), "sh", "-c", "echo; exec sleep 60")
	started, err := left.StdoutPipe()
	if err := errors.Join(err, left.Start()); err != nil {
		t.Fatal(err)
	}
	_, err = started.Read(make([]byte, 1))
	if err := errors.Join(err, abandoned.lock.Close(), Check()); err != nil {
		t.Fatal(err)
	}
	if err := left.Wait(); err == nil {
		t.Error("the process in the abandoned network was not killed")
	}
	if _, err := os.Stat(used.Path(0)); err != nil {
		t.Errorf("the network in use: %v", err)
	}
}

// In real namespaces, a cut affects one direction of one link, and Mend undoes it.
func TestNetworkCutAndMend(t *testing.T) {
	n := newNetwork(t, 2)
	t.Cleanup(func() {
		if err := n.Remove(); err != nil {
			t.Error(err)
		}
	})
	want := func(from, to int, reached bool) {
		t.Helper()
		if got := pings(t, n, from, to); got != reached {
			t.Errorf("from %d to %d: got reachable %v, want %v", from, to, got, reached)
		}
	}
	want(0, 1, true)
	want(Clients, 0, true)
	if err := n.Cut(0, 1); err != nil {
		t.Fatal(err)
	}
	want(0, 1, false)
	want(1, 0, false) // the request arrives, but the response is lost
	want(Clients, 1, true)
	if err := n.Mend(0, 1); err != nil {
		t.Fatal(err)
	}
	want(0, 1, true)
	if err := n.Cut(Clients, 0); err != nil {
		t.Fatal(err)
	}
	want(Clients, 0, false)
	want(1, 0, true)
	if err := n.Mend(Clients, 0); err != nil {
		t.Fatal(err)
	}
	want(Clients, 0, true)
}

// pings reports whether a connection attempt gets a response. No process listens, so the response is a refusal.
func pings(t *testing.T, n *Network, from, to int) bool {
	t.Helper()
	address := net.JoinHostPort(n.Address(to), "9")
	if from != Clients {
		// The exit code of timeout is 124 without a response. After a refusal the shell exits with 1.
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		cmd := exec.CommandContext(ctx, "ip", "netns", "exec", n.Name(from), "timeout",
			"0.5", "bash", "-c", "echo > /dev/tcp/"+n.Address(to)+"/9")
		_ = cmd.Run() // the exit code is checked below
		return cmd.ProcessState.ExitCode() != 124
	}
	d := net.Dialer{Timeout: 500 * time.Millisecond}
	conn, err := d.DialContext(t.Context(), "tcp", address)
	if err == nil {
		_ = conn.Close()
		return true
	}
	netErr, ok := err.(net.Error)
	return !(ok && netErr.Timeout())
}
