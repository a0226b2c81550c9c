package cluster

import (
	"context"
	"fmt"
	"net"
	"os/exec"
	"testing"
	"time"
)

func TestParseName(t *testing.T) {
	for s, want := range map[string]string{
		"cj123b": "cj123 0 true", "cj123n4": "cj123 4 true", "cj9tb": "cj9t 0 true", "cj9tn1": "cj9t 1 true",
		"cj123v4": "cj123 0 false", "cjb": " 0 false", "eth0": " 0 false", "cj12": "cj12 0 false",
	} {
		name, node, ok := parseName(s)
		if got := fmt.Sprint(name, " ", node, " ", ok); got != want {
			t.Errorf("parseName(%q) = %s, want %s", s, got, want)
		}
	}
}

// In real namespaces, a cut affects one direction of one link, and mend undoes it.
func TestNetworkCutAndMend(t *testing.T) {
	if err := tryNamespaces(); err != nil {
		t.Skipf("network namespaces are not available: %v", err)
	}
	n := newNetwork("t")
	t.Cleanup(func() {
		if err := n.remove(); err != nil {
			t.Error(err)
		}
	})
	if err := n.make(2); err != nil {
		t.Fatal(err)
	}
	want := func(from, to int, reached bool) {
		t.Helper()
		if got := pings(t, n, from, to); got != reached {
			t.Errorf("from %d to %d: got reachable %v, want %v", from, to, got, reached)
		}
	}
	want(0, 1, true)
	want(Clients, 0, true)
	if err := n.cut(0, 1); err != nil {
		t.Fatal(err)
	}
	want(0, 1, false)
	want(1, 0, false) // the request arrives, but the response is lost
	want(Clients, 1, true)
	if err := n.mend(0, 1); err != nil {
		t.Fatal(err)
	}
	want(0, 1, true)
	if err := n.cut(Clients, 0); err != nil {
		t.Fatal(err)
	}
	want(Clients, 0, false)
	want(1, 0, true)
	if err := n.mend(Clients, 0); err != nil {
		t.Fatal(err)
	}
	want(Clients, 0, true)
}

// pings reports whether a connection attempt gets a response. No process listens, so the response is a refusal.
func pings(t *testing.T, n *network, from, to int) bool {
	t.Helper()
	address := net.JoinHostPort(n.address(to), "9")
	if from != Clients {
		// The exit code of timeout is 124 without a response. After a refusal the shell exits with 1.
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		cmd := exec.CommandContext(ctx, "ip", "netns", "exec", n.namespace(from), "timeout",
			"0.5", "bash", "-c", "echo > /dev/tcp/"+n.address(to)+"/9")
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
