package platform

import (
	"io"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"testing"
	"time"
)

// namedConn is a connection from the host that the first letter of its name stands for.
type namedConn struct {
	net.Conn
	name   string
	closed *[]string
}

func (c namedConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(192, 0, 2, c.name[0])} }

func (c namedConn) Close() error {
	*c.closed = append(*c.closed, c.name)
	return nil
}

func TestTableClosesLeastRecentlyUsedSpareOfBusiestHost(t *testing.T) {
	table := NewFileTable(1, 3, slog.New(slog.DiscardHandler))
	var closed []string
	add := func(name string, wantClosed ...string) *FileSlot {
		t.Helper()
		closed = nil
		slot := table.Add(namedConn{name: name, closed: &closed})
		if !slices.Equal(closed, wantClosed) {
			t.Fatalf("adding %s closed %v, want %v", name, closed, wantClosed)
		}
		return slot
	}
	kept := add("a1")
	kept.Use()
	add("b1")
	busy, idle := add("a2"), add("a3")
	busy.Use() // the table cannot keep it
	exempt := add("a4", "a3")
	idle.Use() // late, so without effect
	idle.Release()
	exempt.Release()
	add("c1")
	add("d1", "b1") // now each host has one spare connection

	kept.Release()
	busy.Use()
	add("a5")
	add("a6", "c1")
	add("a7", "a5")
}

func TestListenerServesBesideIdleConnections(t *testing.T) {
	raw, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := &http.Server{Handler: http.NotFoundHandler()}
	defer server.Close()
	go func() { _ = server.Serve(listener{raw, NewFileTable(2, 2, slog.New(slog.DiscardHandler))}) }()
	var idle []net.Conn
	for range 10 {
		c, err := net.Dial("tcp", raw.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		idle = append(idle, c)
	}
	resp, err := http.Get("http://" + raw.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	for i, c := range idle[:7] {
		_ = c.SetDeadline(time.Now().Add(time.Minute))
		if _, err := c.Read(make([]byte, 1)); err != io.EOF {
			t.Errorf("idle connection %d: got %v, want it closed", i, err)
		}
	}
}
