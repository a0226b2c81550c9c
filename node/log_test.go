package node

import (
	"context"
	"log/slog"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/credentials/insecure"
)

// lockedWriter blocks all writes while it is locked, like a full pipe.
type lockedWriter struct{ sync.Mutex }

func (w *lockedWriter) Write(p []byte) (int, error) {
	w.Lock()
	defer w.Unlock()
	return len(p), nil
}

// TestBlockedLogKeepsQuorum: a node whose logger does not return still forms a quorum with a restarted node.
func TestBlockedLogKeepsQuorum(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, 3, Config{})
	log := &lockedWriter{}
	c.cfgs[0].Logger = slog.New(slog.NewTextHandler(log, nil))
	c.startAll()
	c.awaitVoters()
	log.Lock()
	defer log.Unlock()
	c.stop(2)
	c.start(2)
	c.awaitReady(2)
	c.stop(1)
	conn := c.dial(0, insecure.NewCredentials())
	c.eventually("a put", func() error {
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		_, err := put(ctx, conn)
		return err
	})
}
