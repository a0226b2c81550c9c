package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"slices"

	"google.golang.org/grpc/status"
	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn-kube/internal/decide"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/meta/policy"
)

// After the loss of all stores, three programs carry out the steps of docs/how-to/backup.md:
//
//  1. The Job of a Helm command asks the pod with the newest snapshot to restore it.
//  2. That pod creates a store beside the place of the real one, and writes the ID of its cluster into the state. Only
//     the store that the state names is moved into place. So a crash or a second request starts no second cluster.
//  3. The manager admits the other pods, which keep their databases, and rediscovers the group.

const (
	// snapshotDir is what the node sees as the default of the policy snapshot_dir.
	snapshotDir = dataVolume + "/cairn-snapshots"
	// identityKey is the key of the Secret restore.snapshotKey.
	identityKey = "snapshot.key"
)

// requestRecovery is the step of the Job while no pod has a store. It never returns nil.
func (c *completion) requestRecovery(ctx context.Context, s storedState, pods decide.Pods, w *wanted) error {
	request := decide.NewRecovery(pods, w.Restore.SnapshotKey)
	switch {
	case s.Recovery.Failure != "":
		return refusef("restore.snapshotKey: %s", s.Recovery.Failure)
	case request.Snapshot == "":
		return refusef("all stores of cluster %s are lost, and no pod has a snapshot in %s: bring the stores back, "+
			"or keep the claims, and clone the backups into another release", s.Cluster, snapshotDir)
	case request.Key == "":
		return refusef("all stores of cluster %s are lost: bring them back, or set restore.snapshotKey to restore %s",
			s.Cluster, request.Snapshot)
	}
	s.Recovery = request
	if err := c.writeState(ctx, s); err != nil {
		return err
	}
	return errors.New("a pod restores " + request.Snapshot)
}

// newestSnapshot returns the name of this pod's newest snapshot, or "".
func newestSnapshot() string {
	paths, _ := filepath.Glob(snapshotDir + "/cairn-*.snap.age") // the pattern is valid
	if len(paths) == 0 {
		return ""
	}
	return filepath.Base(slices.Max(paths))
}

// restoredDir is where the first store of a cluster waits until the state names that cluster.
func restoredDir(cluster string) string { return storeDir + ".restored-" + cluster }

// recoverStore gives a pod without a store the one from a snapshot, if the state asks for that.
func (p *podInit) recoverStore(ctx context.Context) error {
	if exists(storeDir) {
		return nil
	}
	s, err := p.readState(ctx)
	if err != nil {
		return err
	}
	if s.Recovery.Asks(os.Getenv("POD_UID")) && !exists(restoredDir(s.Cluster)) {
		s.Cluster, err = p.foundCluster(ctx, s)
		if err != nil {
			return err
		}
	}
	if !exists(restoredDir(s.Cluster)) {
		return nil
	}
	return moveDir(restoredDir(s.Cluster), storeDir)
}

// foundCluster carries out the request in the state, and returns the ID of the new cluster.
func (p *podInit) foundCluster(ctx context.Context, s storedState) (cluster string, err error) {
	if p.restored[s.Recovery] == "" {
		p.restored[s.Recovery], err = p.restoreSnapshot(ctx, s.Recovery)
	}
	if _, refused := errors.AsType[refusal](err); refused {
		s.Recovery.Failure = p.pod + ": " + err.Error()
		return "", errors.Join(errors.New(s.Recovery.Failure), p.writeState(ctx, s))
	} else if err != nil {
		return "", err
	}
	if err := p.report(ctx, p.findVolumes()); err != nil { // an earlier attempt may have reported Joining
		return "", err
	}
	pods, err := p.readPods(ctx)
	if err != nil {
		return "", err
	} else if !pods.LackStores() {
		return "", errors.New("the snapshot is not used, because another pod may have a store")
	}
	// A Job that reads the new state must not take this pod for one without a store.
	if err := p.report(ctx, volumeReport{request: decide.Joining}); err != nil {
		return "", err
	}
	s.State = s.Recovered(p.restored[s.Recovery])
	return s.Cluster, p.writeState(ctx, s)
}

// restoreSnapshot creates a store in restoredDir, and returns the ID of its cluster.
func (p *podInit) restoreSnapshot(ctx context.Context, r decide.Recovery) (cluster string, _ error) {
	secret, err := p.secrets.get(ctx, r.Key)
	if apierrors.IsNotFound(err) || err == nil && len(secret.Data[identityKey]) == 0 {
		return "", refusef("there is no Secret %s with the key %s", r.Key, identityKey)
	} else if err != nil {
		return "", err
	}
	slog.Warn("all stores are lost, so this pod restores a snapshot", "file", r.Snapshot)
	dir := restoredDir(rand.Text())
	restore := exec.CommandContext(ctx, "cairn", "snapshot", "restore", filepath.Join(snapshotDir, r.Snapshot),
		"--identity=/dev/stdin", "--store="+dir, "--output=json")
	restore.Stdin = bytes.NewReader(secret.Data[identityKey])
	out, err := restore.Output()
	if exit, failed := errors.AsType[*exec.ExitError](err); failed && ctx.Err() == nil {
		return "", refusef("%s (%w)", bytes.TrimSpace(exit.Stderr), err)
	} else if err != nil {
		return "", err
	}
	var result struct {
		Cluster string `json:"cluster_id"`
	}
	if err := json.Unmarshal(out, &result); err != nil {
		return "", refusal{err}
	}
	founder := decide.Member{Cluster: result.Cluster, Node: 1}
	if err := writeYAML(filepath.Join(dir, filepath.Base(memberFile)), founder); err != nil {
		return "", refusal{err}
	}
	if err := moveDir(dir, restoredDir(result.Cluster)); err != nil {
		return "", refusal{err}
	}
	return result.Cluster, nil
}

// moveDir renames a directory durably. It fails if the new name exists.
func moveDir(from, to string) error {
	if err := os.Rename(from, to); err != nil {
		return err
	}
	return platform.SyncDir(filepath.Dir(to))
}

// isDiscovered reports false while the group of a restored cluster waits for its copies, and tries to end that.
func (m *manager) isDiscovered(ctx context.Context, s *snapshot, w *wanted) bool {
	if s.state.Rediscovery != decide.Waiting {
		return true
	}
	if err := m.rediscover(ctx, s, w); err != nil {
		s.state.Declaration = decide.Outcome{About: w.digest, Phase: decide.Waiting, Reason: err.Error()}
		return false
	}
	s.state.Rediscovery = decide.Done
	return true
}

// rediscover lets the restored group use the surviving copies, or returns why it cannot yet. It never gives up a pod or
// a write. The operator can, with the command in that error.
func (m *manager) rediscover(ctx context.Context, s *snapshot, w *wanted) error {
	resp, err := m.node.ListKeyspaces(ctx, &clusterpb.ListKeyspacesRequest{})
	if err != nil {
		return err
	}
	i := slices.IndexFunc(resp.Keyspaces, func(k *metapb.KeyspaceRecord) bool { return k.Name == m.db.Group })
	if i < 0 {
		return fmt.Errorf("the snapshot is older than %s: run cairn shard-group create %[1]s --storage %s --rediscover",
			m.db.Group, m.db.Name)
	} else if resp.Keyspaces[i].State == metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE {
		return nil
	}
	if why := decide.WhyNotRediscover(s.pods, s.nodes); why != "" {
		return fmt.Errorf("cairn shard-group rediscover %s: %s", m.db.Group, why)
	}
	if err := m.raiseCopies(ctx, w); err != nil {
		return fmt.Errorf("set the number of copies of %s: %s", m.db.Group, status.Convert(err).Message())
	}
	_, err = clusterpb.NewRecoveryClient(m.node.conn).Rediscover(ctx, &clusterpb.RediscoverRequest{Group: m.db.Group})
	if err != nil {
		return fmt.Errorf("cairn shard-group rediscover %s: %s", m.db.Group, s.withNames(status.Convert(err).Message()))
	}
	return nil
}

// raiseCopies gives the group the declared number of copies, if the snapshot has fewer. Otherwise one stale copy could
// pass for all that the group had, and Cairn would remove the others as surplus.
func (m *manager) raiseCopies(ctx context.Context, w *wanted) error {
	_, group, err := m.db.declarationOf(&w.values)
	if err != nil {
		return err
	}
	resp, err := m.node.GetPolicy(ctx, &clusterpb.GetPolicyRequest{Keyspace: m.db.Group})
	declared := declaredCopies(group)
	if err != nil || declared <= int(resp.Effective.GetPlacement().GetReplicas()) {
		return err
	}
	if err := policy.Set(resp.Stored, fmt.Sprint("replicas=", declared)); err != nil {
		return err
	}
	_, err = m.node.SetPolicy(ctx, &clusterpb.SetPolicyRequest{Keyspace: m.db.Group, Policy: resp.Stored})
	return err
}
