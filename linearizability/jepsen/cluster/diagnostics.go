package cluster

import (
	"context"
	"errors"
	"fmt"
	"os"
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
