package main

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/cmd/cairn-kube/internal/decide"
)

// completion is one run of the Job that follows an installation, an upgrade or a rollback. It reports the manager's
// result to Helm, and makes the repairs that cannot wait for a manager, because none may be running.
type completion struct {
	*release
	began   time.Time
	retried bool
}

func newWait() *cobra.Command {
	c := &cobra.Command{Use: "wait", Short: "Wait until the cluster matches the release, or print why it cannot"}
	return withRelease(c, func(ctx context.Context, r *release) error {
		return poll(ctx, refreshInterval, (&completion{release: r, began: time.Now()}).step)
	})
}

// step returns nil when the Helm command has succeeded.
func (c *completion) step(ctx context.Context) error {
	s, err := c.readState(ctx) // before the pods, so that empty pods are never taken for the loss of a later cluster
	if err != nil {
		return err
	}
	pods, err := c.readPods(ctx)
	if err != nil {
		return err
	}
	w, err := c.readWanted(ctx, s.State, pods.Revision)
	if err != nil {
		return err
	}
	if !c.retried {
		s.State = decide.Retry(s.State, pods)
		if err := c.writeState(ctx, s); err != nil {
			return err
		}
		c.retried = true
		return c.step(ctx) // a further write needs the new version of the state
	}
	if s.Cluster != "" && pods.AreEmpty() {
		return c.startOver(ctx, s, w)
	} else if s.Cluster != "" && pods.LackStores() {
		return c.requestRecovery(ctx, s, pods, w)
	}
	for _, p := range decide.Stuck(s.State, pods, c.began, time.Now()) {
		slog.Info("deleting an outdated pod that is not ready", "pod", p.Name)
		if err := c.deletePod(ctx, p.Name, p.UID); err != nil {
			return err
		}
	}
	switch phase, reason := decide.Verdict(s.State, pods, w.digest); phase {
	case decide.Failed:
		return refusef("%s", reason)
	case decide.Waiting:
		return errors.New(reason)
	}
	if s.Ignores(w.Restore) {
		return refusef("nothing was restored, because the release has a database already: remove the values restore, " +
			"or install another release")
	}
	if w.Restore.SnapshotKey != "" && s.Rediscovery == "" {
		return refusef("no snapshot was restored, because the cluster has its stores: remove restore.snapshotKey")
	}
	secret, err := c.secrets.get(ctx, c.name+appSuffix)
	if err == nil && len(secret.Data) == 0 { // the state outlives helm uninstall, but this Secret does not
		return errors.New("the manager has not filled in the Secret " + secret.Name + " yet")
	}
	return err
}

// startOver lets the pods create a new cluster after the loss of all volumes, if the values ask for a restore.
func (c *completion) startOver(ctx context.Context, s storedState, w *wanted) error {
	if w.Restore.URL == "" {
		return refusef("all volumes of cluster %s are empty: bring them back, or restore the backups with "+
			"restore.url; to start without any data, delete the ConfigMap %s, and repeat this command",
			s.Cluster, s.object.Name)
	}
	slog.Warn("all volumes are empty, so a new cluster restores the database", "lost_cluster", s.Cluster)
	s.State = decide.State{
		Version:  s.Version,
		Replicas: s.Replicas,
		Volumes:  s.Volumes,
		Database: s.Database,
		Shards:   s.Shards,
		Accepted: s.Accepted,
	}
	if err := c.writeState(ctx, s); err != nil {
		return err
	}
	return errors.New("the pods create a new cluster")
}
