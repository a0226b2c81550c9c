package server

import (
	"errors"
	"io"
	"net"
	"os"
	"testing"
	"time"

	"golang.org/x/net/http2"
)

func TestProtocolOf(t *testing.T) {
	for want, all := range map[protocol][]string{
		undecided:    {"P", "PR"},
		protocolGRPC: {"PRI", "PRI * HTTP/2.0", "P\x00", "P\x16", "get", "\x00"},
		protocolHTTP: {"PO", "PU", "PAT", "PRO", "G", "DELETE /"},
		protocolTLS:  {"\x16", "\x16\x03\x01"},
	} {
		for _, first := range all {
			if got := protocolOf([]byte(first)); got != want {
				t.Errorf("protocolOf(%q) = %d, want %d", first, got, want)
			}
		}
	}
}

// startMux runs a mux until the test ends.
func startMux(t *testing.T, timeout time.Duration) *connMux {
	t.Helper()
	m := newConnMux(listen(t), newTestGate(nil), timeout)
	t.Cleanup(func() {
		_ = m.grpc.Close()
		m.wait()
	})
	return m
}

// dialMux opens a connection and writes text.
func dialMux(t *testing.T, m *connMux, text string) net.Conn {
	t.Helper()
	c, err := net.Dial("tcp", m.grpc.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	if _, err := io.WriteString(c, text); err != nil {
		t.Fatal(err)
	}
	return c
}

// wantAccepted accepts the next connection of l, and checks what can be read from it.
func wantAccepted(t *testing.T, l *muxListener, want string) {
	t.Helper()
	c, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = c.Close() }()
	if _, ok := c.(*net.TCPConn); !ok {
		t.Errorf("accepted a %T, want the *net.TCPConn itself", c)
	}
	got := make([]byte, len(want))
	if _, err := io.ReadFull(c, got); err != nil || string(got) != want {
		t.Errorf("read %q, %v; want %q", got, err, want)
	}
}

// undecidedConns returns the number of connections that wait for the client's first bytes.
func (s *connMux) undecidedConns() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.undecided)
}

// TestMuxWithSlowClients writes byte by byte. The server gets all bytes, and no deadline remains on the connection.
func TestMuxWithSlowClients(t *testing.T) {
	for _, c := range []struct {
		text string
		to   func(*connMux) *muxListener
	}{
		{http2.ClientPreface, func(m *connMux) *muxListener { return m.grpc }},
		{"POST /v3/kv/range HTTP/1.1\r\n", func(m *connMux) *muxListener { return m.http }},
		{"PROPFIND / HTTP/1.1\r\n", func(m *connMux) *muxListener { return m.http }},
		{"\x16\x03\x01 is TLS", func(m *connMux) *muxListener { return m.grpc }},
	} {
		m := startMux(t, time.Minute)
		client := dialMux(t, m, "")
		for i := range len(c.text) {
			if _, err := client.Write([]byte{c.text[i]}); err != nil {
				t.Fatal(err)
			}
			pauseWhileUndecided(m)
		}
		wantAccepted(t, c.to(m), c.text)
	}
}

// pauseWhileUndecided gives the mux time to look at each byte before the next one arrives. Nothing signals that it has.
func pauseWhileUndecided(m *connMux) {
	tick := time.NewTicker(time.Millisecond)
	defer tick.Stop()
	for end := time.Now().Add(20 * time.Millisecond); m.undecidedConns() > 0 && time.Now().Before(end); {
		<-tick.C
	}
}

// TestMuxClosesSilentConnections: the mux closes a connection whose first bytes do not arrive in time, and serves
// others meanwhile.
func TestMuxClosesSilentConnections(t *testing.T) {
	for _, text := range []string{"", "P", "PR"} {
		m := startMux(t, 50*time.Millisecond)
		client := dialMux(t, m, text)
		_ = client.SetReadDeadline(time.Now().Add(10 * time.Second))
		if _, err := client.Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("read after writing %q: got %v, want the end of the connection", text, err)
		}
		dialMux(t, m, "GET / ")
		wantAccepted(t, m.http, "GET / ")
		if got := m.undecidedConns(); got != 0 {
			t.Errorf("after writing %q: %d connections are undecided, want 0", text, got)
		}
	}
}

func TestMuxIgnoresClosedConnections(t *testing.T) {
	m := startMux(t, time.Minute)
	for range 20 {
		_ = dialMux(t, m, "").Close()
	}
	reset := dialMux(t, m, "PR")
	_ = reset.(*net.TCPConn).SetLinger(0)
	_ = reset.Close()
	dialMux(t, m, "HEAD")
	wantAccepted(t, m.http, "HEAD")
}

// TestMuxClose: closing one listener ends Accept, and closes connections that were not accepted.
func TestMuxClose(t *testing.T) {
	m := newConnMux(listen(t), newTestGate(nil), time.Hour)
	silent, unaccepted := dialMux(t, m, ""), dialMux(t, m, "GET /")
	ended := make(chan error, 1)
	go func() {
		_, err := m.grpc.Accept()
		ended <- err
	}()
	if err := m.http.Close(); err != nil {
		t.Errorf("Close: got %v, want no error", err)
	}
	if err := <-ended; !errors.Is(err, net.ErrClosed) {
		t.Errorf("pending Accept: got %v, want %v", err, net.ErrClosed)
	}
	m.wait()
	for name, c := range map[string]net.Conn{"silent": silent, "unaccepted": unaccepted} {
		if _, err := c.Read(make([]byte, 1)); err == nil {
			t.Errorf("read from the %s connection: got no error, want its end", name)
		}
	}
	if _, err := m.http.Accept(); !errors.Is(err, net.ErrClosed) {
		t.Errorf("Accept after Close: got %v, want %v", err, net.ErrClosed)
	}
}

// failingListener returns some temporary errors, and then errBroken.
type failingListener struct {
	net.Listener
	temporary int
}

type temporaryError struct{}

func (temporaryError) Error() string   { return "too many open files" }
func (temporaryError) Temporary() bool { return true }

var errBroken = errors.New("broken")

func (l *failingListener) Accept() (net.Conn, error) {
	l.temporary--
	if l.temporary >= 0 {
		return nil, temporaryError{}
	}
	return nil, errBroken
}

func TestMuxRetriesAfterTemporaryErrors(t *testing.T) {
	m := newConnMux(&failingListener{listen(t), 3}, newTestGate(nil), time.Minute)
	for _, l := range []*muxListener{m.grpc, m.http} {
		if _, err := l.Accept(); !errors.Is(err, errBroken) {
			t.Errorf("Accept: got %v, want %v", err, errBroken)
		}
	}
	m.wait()
}
