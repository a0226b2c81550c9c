package e2e

import (
	"context"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http2"
)

// TestIdleConnectionsLeaveFilesForStoreAndPeers opens more connections to a node than it may open files. The node must
// still create files, serve old and new clients, and form a quorum with a peer that connects afterwards.
func TestIdleConnectionsLeaveFilesForStoreAndPeers(t *testing.T) {
	c := startCluster(t, 3)
	c.waitReplicated(3)
	limited, restarted, stopped := c.procs[0], c.procs[1], c.procs[2]
	limited.term()
	limited.args = append([]string{"-c", `ulimit -n 512 && exec "$0" "$@"`, limited.exe}, limited.args...)
	limited.exe = "/bin/sh"
	limited.start()
	client := c.client(limited.addr)
	put := func(value string) error {
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		_, err := client.Put(ctx, "k", value)
		return err
	}
	c.eventually(time.Minute, func() error { return put("") })

	const settings = "\x00\x00\x00\x04\x00\x00\x00\x00\x00"
	greetings := []string{"", http2.ClientPreface + settings, "GET /version HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"}
	for _, greeting := range greetings {
		for range 600 {
			conn, err := net.DialTimeout("tcp", limited.addr, 10*time.Second)
			mustDo(t, err)
			defer conn.Close()
			_, _ = io.WriteString(conn, greeting) // the node may have closed it
		}
	}
	restarted.term()
	restarted.start()
	c.waitReplicated(3)
	stopped.term()
	for range 48 { // fills several memtables and log segments
		c.eventually(30*time.Second, func() error { return put(strings.Repeat("v", 1<<20)) })
	}
	_, err := c.status(limited)
	mustDo(t, err)
	if log := limited.log.String(); strings.Contains(log, "too many open files") {
		t.Error("the node has run out of files")
	} else if !strings.Contains(log, "too many connections") {
		t.Error("the node has not logged that it closes connections")
	}
}
