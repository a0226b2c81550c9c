package cairn_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/cairndb/cairn"
	"github.com/cairndb/cairn/internal/freeport"
)

// A node that names one member must wait for it. If it created a second cluster instead, its database would split.
func TestLaterNodeCreatesNoCluster(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	n, err := cairn.Start(ctx, cairn.Config{Store: t.TempDir(), Listen: freeport.Address(t), Join: []string{"127.0.0.1:1"}})
	if err == nil {
		_ = n.Stop(t.Context())
	}
	if !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("got error %v, want the node to wait until the deadline", err)
	}
}
