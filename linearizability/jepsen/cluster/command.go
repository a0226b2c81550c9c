package cluster

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/rig"
)

// The harness runs the command cairn as an operator would. No fault may make a command hang.

const (
	// commandTimeout is the time after which a command counts as hung. Commands that wait for an operation get a
	// shorter --timeout.
	commandTimeout = 3 * time.Minute
	// interruptTimeout is the time in which a command must end after Ctrl-C.
	interruptTimeout = 15 * time.Second
)

// adminSocket is the name of the admin socket in the store of a secure node.
const adminSocket = "admin.sock"

// Exit codes of cairn. See docs/reference/exit-codes.md.
const (
	ExitUsage        = 2
	ExitInconsistent = 3 // cairn debug check has found an inconsistency
	ExitUnsuccessful = 4 // the operation has failed, or was cancelled
)

// commandError is the failure of a command.
type commandError struct {
	line   string
	code   int
	output string // the standard error
}

// QuickRollout are the flags that make a rollout take seconds. The gate then judges single seconds, on a machine that
// all nodes and chores share, so its limit leaves room for noise.
const QuickRollout = "--bake 3s --settle 1s --deadline 1m --max-slowdown 10"

func (e *commandError) Error() string {
	return fmt.Sprintf("cairn %s: exit code %d: %s", e.line, e.code, strings.TrimSpace(e.output))
}

// ExitCode returns the exit code of a command; -1 for other errors.
func ExitCode(err error) int {
	if failed, ok := errors.AsType[*commandError](err); ok {
		return failed.code
	}
	if err != nil {
		return -1
	}
	return 0
}

// staleWarning is part of what cairn prints if it has fallen back to a stale read.
const staleWarning = "this output may be out of date"

type currentKey struct{}

// RequireCurrent returns a context in which a command fails if it warns that its output may be out of date.
func RequireCurrent(ctx context.Context) context.Context {
	return context.WithValue(ctx, currentKey{}, true)
}

// Command runs cairn, and returns its standard output. The end of ctx interrupts it. As in a shell, the arguments "<"
// and a path select the standard input.
func (c *Cluster) Command(ctx context.Context, args ...string) (string, error) {
	var out, errOut bytes.Buffer
	cmd := exec.CommandContext(ctx, c.binary, rig.Confirmed(args)...)
	if i := slices.Index(cmd.Args, "<"); i >= 0 {
		in, err := os.Open(cmd.Args[i+1])
		if err != nil {
			return "", err
		}
		defer in.Close()
		cmd.Stdin, cmd.Args = in, slices.Delete(cmd.Args, i, i+2)
	}
	cmd.Stdout, cmd.Stderr, cmd.WaitDelay = &out, &errOut, interruptTimeout
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) }
	if err := cmd.Start(); err != nil {
		return "", err
	}
	hangs := time.AfterFunc(c.ScaleTimeout(commandTimeout), func() { _ = cmd.Process.Signal(syscall.SIGQUIT) })
	err := cmd.Wait()
	failure := &commandError{strings.Join(args, " "), cmd.ProcessState.ExitCode(), errOut.String()}
	switch status := cmd.ProcessState.Sys().(syscall.WaitStatus); {
	case !hangs.Stop(), status.Signaled() && status.Signal() == syscall.SIGKILL:
		c.RecordViolation("commands end", "%v", failure)
	// Meddling operators may have cordoned the only node that a constraint allows.
	case failure.code == ExitUsage && c.OperationsMeddled.Load() &&
		strings.Contains(failure.output, "0 available nodes match"):
	// An unknown node is no mistake in the arguments, because the node may have left the cluster.
	case failure.code == ExitUsage && !strings.Contains(failure.output, "unknown node"):
		c.RecordViolation("commands accept valid arguments", "%v", failure)
	case failure.code == 0 && ctx.Value(currentKey{}) != nil && strings.Contains(failure.output, staleWarning):
	case failure.code == 0:
		return out.String(), nil
	}
	return out.String(), errors.Join(failure, context.Cause(ctx), ignoreExit(err))
}

func ignoreExit(err error) error {
	if _, exited := errors.AsType[*exec.ExitError](err); exited {
		return nil
	}
	return err
}

// RunCLIAt runs a command against a node. The line is split at spaces after it is formatted.
func (c *Cluster) RunCLIAt(ctx context.Context, n *Node, format string, args ...any) (string, error) {
	line := append(strings.Fields(fmt.Sprintf(format, args...)), "--host", n.ClientAddr)
	if c.Certs != "" {
		line = append(line, "--certs", c.Certs)
	}
	return c.Command(ctx, line...)
}

// RunCLI runs a command against a random node.
func (c *Cluster) RunCLI(ctx context.Context, r *base.Rand, format string, args ...any) (string, error) {
	return c.RunCLIAt(ctx, c.Nodes[c.RandomNode(r)], format, args...)
}

// RunCLIJSON runs a command against a random node, and decodes its output into v.
func (c *Cluster) RunCLIJSON(ctx context.Context, r *base.Rand, v any, format string, args ...any) error {
	out, err := c.RunCLI(ctx, r, format+" -o json", args...)
	if err != nil {
		return err
	}
	return json.Unmarshal([]byte(out), v)
}

// RunCLIOnSocket tries a command on the admin socket of each node in turn, until the command succeeds.
func (c *Cluster) RunCLIOnSocket(ctx context.Context, args ...string) (out string, err error) {
	ctx, cancel := c.WithTimeout(ctx, startTimeout)
	defer cancel()
	for {
		for _, n := range c.Nodes {
			if _, missing := os.Stat(filepath.Join(n.Store, adminSocket)); missing != nil || !n.Running() {
				continue
			}
			if out, err = c.Command(ctx, slices.Concat(args, []string{"--host", n.Store})...); err == nil {
				return out, nil
			}
		}
		if !Sleep(ctx, time.Second) {
			return "", errors.Join(err, fmt.Errorf("cairn %s: %w", strings.Join(args, " "), ctx.Err()))
		}
	}
}

func (c *Cluster) securityFlags() []string {
	if c.Config.Secure {
		return nil
	}
	return []string{"--insecure"}
}

// LogIn gives the harness a new certificate of an admin. Existing clients use it for their next connection.
func (c *Cluster) LogIn(ctx context.Context) error {
	dir := filepath.Join(c.Config.Dir, "harness")
	limit, cancel := c.WithTimeout(ctx, OperationTimeout)
	defer cancel()
	err := Eventually(limit, func(ctx context.Context) error {
		if _, err := c.RunCLIOnSocket(ctx, "user", "add", "harness", "--role", "admin", "--out", dir); err != nil {
			return err
		}
		pair, err := tls.LoadX509KeyPair(filepath.Join(dir, goclient.CertFile), filepath.Join(dir, goclient.KeyFile))
		if err == nil && pair.Leaf.NotBefore.After(time.Now()) {
			// After a clock is corrected, nodes take a few seconds to use the new time.
			return errors.New("the certificate is not valid yet")
		}
		return err
	})
	if err == nil && c.Certs == "" {
		c.Certs = dir
		c.credentials, err = goclient.LoadCredentials(dir)
	}
	return err
}

// joinToken returns a token for a new node; "" if the cluster is insecure.
func (c *Cluster) joinToken(ctx context.Context) (string, error) {
	if !c.Config.Secure {
		return "", nil
	}
	out, err := c.RunCLIOnSocket(ctx, "token", "create")
	return strings.TrimSpace(out), err
}

// NewName returns a name that is unique in the run.
func (c *Cluster) NewName(prefix string) string { return fmt.Sprint(prefix, c.LastName.Add(1)) }

// NewPath returns the path of a file that does not exist yet.
func (c *Cluster) NewPath(prefix string) string {
	return filepath.Join(c.Config.Dir, c.NewName(prefix))
}

// RetryCommand repeats a command until it succeeds.
func (c *Cluster) RetryCommand(ctx context.Context, r *base.Rand, format string, args ...any) error {
	for {
		_, err := c.RunCLI(ctx, r, format, args...)
		if err == nil || ExitCode(err) == ExitUsage || !Sleep(ctx, time.Second) {
			return err
		}
	}
}
