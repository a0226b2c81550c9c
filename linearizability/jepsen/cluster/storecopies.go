package cluster

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/cairndb/cairn/kv/engine"
)

const (
	// refusalTimeout limits the time until a node with a stale copy exits.
	refusalTimeout = 30 * time.Second
)

// CopyStore stops the node and copies its store. restore replaces the store by the copy.
func (n *Node) CopyStore() (restore func() error, err error) {
	if err := n.Stop(); err != nil {
		return nil, err
	}
	backup := n.Dir + ".copy"
	if err := os.RemoveAll(filepath.Join(n.Store, engine.ReserveFile)); err != nil { // it is large, and has no content
		return nil, err
	}
	socket := filepath.Join(n.Store, adminSocket) // a socket cannot be copied
	if err := errors.Join(os.RemoveAll(backup), os.RemoveAll(socket), os.CopyFS(backup, os.DirFS(n.Dir))); err != nil {
		return nil, err
	}
	return func() error { return errors.Join(os.RemoveAll(n.Dir), os.Rename(backup, n.Dir)) }, nil
}

// WaitRefused waits for the exit of a process that must refuse to run. It returns an error if the process keeps
// running, or if the end of its log lacks the given reason.
func (n *Node) WaitRefused(ctx context.Context, reason string) error {
	n.ExpectExit()
	n.mu.Lock()
	done := n.done
	n.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, refusalTimeout)
	defer cancel()
	select {
	case <-done:
	case <-ctx.Done():
		return fmt.Errorf("%s is still running after %s", n.Name, refusalTimeout)
	}
	if last := lastLines(n.Log, 5); !strings.Contains(last, reason) {
		return fmt.Errorf("%s ended without saying %q:\n%s", n.Name, reason, last)
	}
	return nil
}
