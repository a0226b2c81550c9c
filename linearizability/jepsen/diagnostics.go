package jepsen

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"google.golang.org/protobuf/encoding/prototext"
)

// SaveDiagnostics writes the status reported by each node to a file. It then kills each process with SIGQUIT, which
// dumps the goroutine stacks into the process's log.
func (c *Cluster) SaveDiagnostics(ctx context.Context, path string) error {
	var b strings.Builder
	for i, n := range c.Nodes {
		fmt.Fprintf(&b, "# status of %s (%s)\n", n.Name, n.ClientAddr)
		st, err := c.Status(ctx, i)
		if err != nil {
			fmt.Fprintf(&b, "%v\n\n", err)
			continue
		}
		fmt.Fprintf(&b, "%s\n", prototext.Format(st))
	}
	err := os.WriteFile(path, []byte(b.String()), 0o644)
	for _, n := range c.Nodes {
		err = errors.Join(err, n.SetPaused(false), n.End(syscall.SIGQUIT))
	}
	return err
}

// SaveDiagnostics saves diagnostics of a stage after which the cluster did not recover.
func (r *run) saveDiagnostics(ctx context.Context, number int) {
	if r.cluster == nil || ctx.Err() != nil {
		return // the run was interrupted, so this is not a failure of the cluster
	}
	name := fmt.Sprintf("status-%03d.txt", number)
	if err := r.cluster.SaveDiagnostics(ctx, filepath.Join(r.Dir, name)); err != nil {
		r.report.fail(number, "harness", "saving evidence: %v", err)
		return
	}
	r.report.Logs = append(r.report.Logs, name)
}
