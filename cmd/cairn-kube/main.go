// Command cairn-kube connects Cairn with Kubernetes. The Helm chart in deploy/chart runs it, and
// docs/design/deployment.md describes its design. The package internal/decide makes the decisions.
//
//	database.go     the declaration and the application's variables, from the agent's profile
//	init.go         the init container, which prepares the volumes and the settings of a pod
//	sidecar.go      the sidecar: readiness, and the replacement of its pod
//	tasks.go        the sidecar: its loops, and their errors in cairn status
//	routing.go      the sidecar: the Service of the primary, and the label of the pod
//	repair.go       the sidecar: creates deleted objects again
//	manager.go      the sidecar beside the leader of sys: joins, scaling and rollouts
//	declare.go      that sidecar: runs internal/provision in the background
//	publish.go      that sidecar: the Secrets of clients
//	recover.go      the last Job, the init container and that sidecar: restore a snapshot if all stores are lost
//	prepare.go      the Job before a Helm command
//	statefulset.go  that Job: the sizes and the number of pods in the StatefulSet
//	wait.go         the Job after a Helm command
package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/daemon"
)

// version is the version of this binary.
var version = base.Release

// The paths in a pod, which the chart mounts.
const (
	storeDir     = "/var/lib/cairn/store"
	dataVolume   = "/var/lib/cairn-data"
	walVolume    = "/var/lib/cairn-wal"
	runDir       = "/run/cairn" // in memory, and hidden from the database
	nodeFile     = runDir + "/node.yaml"
	restartFile  = runDir + "/restart"
	warningsFile = runDir + "/warnings.json"
)

func main() {
	daemon.RouteGRPCLog()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // a second signal kills the process
	root := &cobra.Command{
		Use:   "cairn-kube",
		Short: "Run Cairn on Kubernetes",
		Long: `cairn-kube is the init container, the sidecar and the hooks of Cairn's Helm chart.
It reads the name of the release from $RELEASE, that of its pod from $POD, and
the kind of database, if there is one, from $DATABASE.`,
		Version: version, SilenceErrors: true, SilenceUsage: true,
	}
	root.CompletionOptions.DisableDefaultCmd = true
	root.AddCommand(newInit(), newSidecar(), newRestart(), newPrepare(), newWait())
	if err := root.ExecuteContext(ctx); err != nil {
		daemon.PrintError(os.Stderr, "cairn-kube", err)
		os.Exit(1)
	}
}

// withRelease completes a command that uses the API server.
func withRelease(c *cobra.Command, run func(context.Context, *release) error) *cobra.Command {
	c.Args = cobra.NoArgs
	c.RunE = func(c *cobra.Command, _ []string) error {
		r, err := openRelease(c.Context())
		if err != nil {
			return err
		}
		return run(c.Context(), r)
	}
	return c
}

// refusal is an error that a retry would not end.
type refusal struct{ error }

func refusef(format string, args ...any) error { return refusal{fmt.Errorf(format, args...)} }

// poll calls step at an interval, until it succeeds, returns a refusal, or ctx ends. It logs each new error.
func poll(ctx context.Context, interval time.Duration, step func(context.Context) error) error {
	var logged string
	for ticks := time.Tick(interval); ; {
		err := step(ctx)
		if _, refused := errors.AsType[refusal](err); refused || err == nil {
			return err
		}
		if err.Error() != logged && ctx.Err() == nil {
			logged = err.Error()
			slog.Info("waiting", "reason", logged)
		}
		select {
		case <-ticks:
		case <-ctx.Done():
			return errors.Join(ctx.Err(), err)
		}
	}
}
