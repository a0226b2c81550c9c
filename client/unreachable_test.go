package client

import (
	"net"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/freeport"
)

func TestUnreachableNodeHasCause(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	go func() { // close each connection, as a secure node does to a client without TLS
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			_ = conn.Close()
		}
	}()
	for addr, want := range map[string]string{
		l.Addr().String():   "set Config.Credentials",
		freeport.Address(t): `connection refused"`,
	} {
		c, err := New(Config{Endpoints: []string{addr}, DialTimeout: time.Minute})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		if _, err := c.pickConn(t.Context(), location{}, ""); err == nil || !strings.HasSuffix(err.Error(), want) {
			t.Errorf("got %v, want an error that ends with %s", err, want)
		}
	}
}
