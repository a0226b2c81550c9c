package demo

import (
	"errors"
	"io"
	"net"
	"os"
	"runtime"
	"testing"
	"time"
)

// TestCutHoldsExactlyTheDataThatCrossesIt connects this process, which is in a zone or a client, to a server in a zone.
func TestCutHoldsExactlyTheDataThatCrossesIt(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("a cut needs Linux")
	}
	for _, c := range []struct {
		from, to string
		isHeld   bool
	}{
		{"a", "b", false}, {"", "b", false}, {"c", "c", false},
		{"a", "c", true}, {"", "c", true}, {"c", "a", true},
	} {
		t.Run(c.from+"-"+c.to, func(t *testing.T) {
			t.Parallel()
			n := newNetwork(func() map[int]string { return map[int]string{os.Getpid(): c.from} })
			address := startEchoBehindRelay(t, n, c.to)
			old := dialAndSend(t, address)
			wantEcho(t, old)
			if err := n.cutOff("c"); err != nil {
				t.Fatal(err)
			}
			if _, err := old.Write([]byte("x")); err != nil {
				t.Fatal(err)
			}
			conns := []net.Conn{old, dialAndSend(t, address)}
			if c.isHeld {
				for _, conn := range conns {
					if err := readByte(conn, 3*lookupInterval); !errors.Is(err, os.ErrDeadlineExceeded) {
						t.Errorf("during the cut: got the error %v, want silence", err)
					}
				}
				n.heal()
			}
			for _, conn := range conns {
				wantEcho(t, conn)
			}
		})
	}
}

func startEchoBehindRelay(t *testing.T, n *network, zone string) (address string) {
	listeners, err := listenAll([]string{"127.0.0.1:0", "127.0.0.1:0"})
	if err != nil {
		t.Fatal(err)
	}
	server, front := listeners[0], listeners[1]
	t.Cleanup(func() { _ = server.Close() })
	go func() {
		for conn, err := server.Accept(); err == nil; conn, err = server.Accept() {
			go func() {
				defer conn.Close()
				_, _ = io.Copy(conn, conn)
			}()
		}
	}()
	go func() { _ = n.relay(t.Context(), front, server.Addr().String(), zone) }()
	return front.Addr().String()
}

func dialAndSend(t *testing.T, address string) net.Conn {
	conn, err := net.Dial("tcp", address)
	if err == nil {
		t.Cleanup(func() { _ = conn.Close() })
		_, err = conn.Write([]byte("x"))
	}
	if err != nil {
		t.Fatal(err)
	}
	return conn
}

func readByte(conn net.Conn, limit time.Duration) error {
	if err := conn.SetReadDeadline(time.Now().Add(limit)); err != nil {
		return err
	}
	_, err := conn.Read(make([]byte, 1))
	return err
}

func wantEcho(t *testing.T, conn net.Conn) {
	t.Helper()
	if err := readByte(conn, time.Minute); err != nil {
		t.Errorf("got the error %v, want the echo", err)
	}
}
