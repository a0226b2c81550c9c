package cluster

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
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

// CopyStore copies the directory of a node that is stopped or paused. restore replaces the directory by the copy.
//
// It leaves out a database that elects its own leaders, which would run on its older log once the node has exited.
func (c *Cluster) CopyStore(n *Node) (restore func() error, err error) {
	dir := n.Dir
	if c.Config.SelfElecting && n.Endpoint != "" {
		dir = n.Store
	}
	backup := n.Dir + ".copy"
	if err := os.RemoveAll(backup); err != nil {
		return nil, err
	}
	err = filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		target := backup + strings.TrimPrefix(path, dir)
		switch {
		case err != nil:
			return err
		case e.IsDir():
			return os.Mkdir(target, 0o700)
		case !e.Type().IsRegular() || e.Name() == engine.ReserveFile: // the reserve is large, and has no content
			return nil
		}
		content, err := os.ReadFile(path)
		return errors.Join(err, os.WriteFile(target, content, 0o600))
	})
	return func() error { return errors.Join(os.RemoveAll(dir), os.Rename(backup, dir)) }, err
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
