package chore

import (
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// completeSettings matches any version of FileDocument, provided that the file was written completely.
var completeSettings = regexp.MustCompile(`(?s)first: \w+\n.*last: \w+\n$`)

// The harness has a web server. It discards the traces of nodes, and answers the checks of rollouts.
const (
	WebAddress                 = "10.0.255.1:4318"
	healthyPath, UnhealthyPath = "/healthy", "/ill"
)

// rollOut stores a new version of a configuration document, and rolls it out. At random, it pauses, cancels or reverts
// the rollout.
func rollOut(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	name, file, mustFail := c.NewName("settings"), c.NewPath("settings"), false
	document, text := cluster.FileDocument, "first: "+name+"\nlast: "+name+"\noverlays: {zone=z2: {last: other}}\n"
	if c.Group != nil && cluster.OneIn(r, 2) {
		document, text = cluster.GroupName, fmt.Sprintf("commit_delay: %dus\n", c.LastName.Load())
		mustFail = cluster.OneIn(r, 3)
		if mustFail {
			text += "unknown_setting: 1\n"
		}
	}
	if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
		return err
	}
	if _, err := c.RunCLI(ctx, r, "config set %s --file %s", document, file); err != nil {
		return err
	}
	line := "config rollout " + document + cluster.OneOf(r, "", "", " --stages 1", " --ttl 20s")
	if check := cluster.OneOf(r, "", "", healthyPath, UnhealthyPath); check != "" && c.Machines != nil {
		line, mustFail = line+" --check http://"+WebAddress+check, mustFail || check == UnhealthyPath
	}
	op, undisturbed, err := followRollout(ctx, c, r, line)
	switch done := op.GetState() == metapb.OperationState_OPERATION_STATE_DONE; {
	case err != nil:
		return err
	case done && mustFail:
		return wrongf("a rollout succeeded although the database or a health check rejects its settings: %s",
			cluster.OpText(op))
	case !done && !mustFail && undisturbed:
		return fmt.Errorf("%s: %s", line, cluster.OpText(op))
	case done && cluster.OneIn(r, 4):
		_, _, _ = followRollout(ctx, c, r, "config rollback "+document) // there may be no earlier version
	}
	return awaitSettings(ctx, c, r, document)
}

// rolloutTimeout limits the wait for the end of a rollout.
const rolloutTimeout = 2 * time.Minute

// followRollout starts a rollout with the given command line, may pause or cancel it, and waits until it ends.
// undisturbed is false if followRollout tried to cancel the rollout.
func followRollout(ctx context.Context, c *cluster.Cluster, r *base.Rand, line string) (
	op *metapb.Operation, undisturbed bool, err error) {
	var started struct{ ID uint64 }
	err = c.RunCLIJSON(ctx, r, &started, "%s %s", line, cluster.QuickRollout)
	for err != nil && strings.Contains(err.Error(), "is active: wait for it") && cluster.Sleep(ctx, 5*time.Second) {
		// An earlier rollout's --ttl is expiring.
		err = c.RunCLIJSON(ctx, r, &started, "%s %s", line, cluster.QuickRollout)
	}
	if err != nil {
		return nil, false, err
	}
	cluster.Sleep(ctx, time.Duration(r.Int63n(int64(10*time.Second))))
	change := cluster.OneOf(r, "show", "show", "pause", "cancel")
	_, _ = c.RunCLI(ctx, r, "op %s %d", change, started.ID) // the rollout may have ended already
	if change == "pause" && cluster.Sleep(ctx, 3*time.Second) {
		_, _ = c.RunCLI(ctx, r, "op resume %d", started.ID)
	}
	limit, cancel := c.WithTimeout(ctx, rolloutTimeout)
	defer cancel()
	if op, err = c.WatchOperation(limit, started.ID, cluster.OperationEnded); err != nil {
		err = errors.Join(err, c.CancelOperation(ctx, started.ID))
	}
	return op, change != "cancel", err
}

// awaitSettings checks that no node has a partly written configuration file, and then waits until all nodes have the
// stable version of a document.
func awaitSettings(ctx context.Context, c *cluster.Cluster, r *base.Rand, document string) error {
	for _, n := range c.Nodes {
		if text, err := os.ReadFile(n.ConfigFile()); err == nil && !completeSettings.Match(text) {
			return wrongf("%s contains %q", n.ConfigFile(), text)
		}
	}
	ctx, cancel := c.WithTimeout(ctx, time.Minute)
	defer cancel()
	return c.RetryCommand(ctx, r, "config status %s", document)
}

// rotateCA rotates the CA, and gives the harness a certificate from the new CA.
func rotateCA(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	if c.Rotations.Add(1) > maxRotations {
		return nil
	}
	if _, err := c.RunCLI(ctx, r, "ca rotate"); err != nil {
		return err
	}
	cluster.Sleep(ctx, time.Duration(r.Int63n(int64(30*time.Second))))
	return c.LogIn(ctx)
}

// maxRotations limits the rotations of a run, because each previous CA stays trusted for a month.
const maxRotations = 3

// replaceCA invalidates all certificates at once. After the harness has logged in again, the cluster must be healthy.
func replaceCA(ctx context.Context, c *cluster.Cluster, _ *base.Rand) error {
	if _, err := c.RunCLIOnSocket(ctx, "ca", "rotate", "--now"); err != nil {
		return err
	}
	if err := c.LogIn(ctx); err != nil {
		return err
	}
	return c.AwaitHealth(ctx)
}
