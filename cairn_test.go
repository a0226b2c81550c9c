package cairn_test

import (
	"context"
	"errors"
	"net"
	"testing"
	"time"

	"github.com/cairndb/cairn"
)

// A node that names one member must wait for it. If it created a second cluster instead, its database would split.
func TestLaterNodeCreatesNoCluster(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	_ = l.Close() // the node opens it again
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	n, err := cairn.Start(ctx, cairn.Config{Store: t.TempDir(), Listen: l.Addr().String(), Join: []string{"127.0.0.1:1"}})
	if err == nil {
		_ = n.Stop(t.Context())
	}
	if !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("got error %v, want the node to wait until the deadline", err)
	}
}
