package session

import (
	"context"
	"fmt"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/shard/hosts"
)

// None of these logins has met a lock, so no error may suggest one.
func TestFailedLoginNamesOnlyWhatWasSeen(t *testing.T) {
	silent, err := net.Listen("tcp", "127.0.0.1:0") // the kernel accepts connections, as for a stopped postmaster
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	closed := freeport.Address(t)
	for _, c := range []struct {
		name, address string
		limit         time.Duration
		want          string
	}{
		{"a closed port", closed, time.Minute, "connection refused"},
		{"a closed port after a slow look-up", closed, 0, "the time was over before the login could start"},
		{"a server that hangs", silent.Addr().String(), time.Second, "has accepted the connection, but"},
	} {
		ctx, cancel := context.WithTimeout(t.Context(), c.limit)
		host, port, _ := net.SplitHostPort(c.address)
		account := &Account{Hosts: hosts.Open(t.TempDir())}
		_, err := account.Login(ctx, fmt.Sprintf("host=%s port=%s user=cairn", host, port))
		cancel()
		if got := fmt.Sprint(err); !strings.Contains(got, c.want) || strings.Contains(got, "lock") {
			t.Errorf("%s: got %q, want %q and no lock", c.name, got, c.want)
		}
	}
}
