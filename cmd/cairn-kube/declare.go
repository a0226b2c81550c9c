package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"go.yaml.in/yaml/v3"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn-kube/internal/decide"
	"github.com/cairndb/cairn/meta/desc"
)

// declare applies the declaration once for each change of it, in the background. Like cairn apply, it does not undo
// what an operator changes in between.
func (m *manager) declare(ctx context.Context, s *snapshot, w *wanted) error {
	if m.declaring != nil && m.declaring.digest != w.digest {
		m.stopDeclaring()
	}
	switch recorded := s.state.Declaration; {
	case recorded.Is(w.digest, decide.Done), recorded.Is(w.digest, decide.Failed):
		m.stopDeclaring()
	case len(s.pods.Outdated()) > 0 || s.state.Restart != nil: // the declaration may need what the new image has
		s.state.Declaration = decide.Outcome{About: w.digest, Phase: decide.Waiting, Reason: "some pods are outdated"}
	case m.declaring == nil:
		m.declaring = startDeclaration(m.lifetime, m.node, m.db.group, w, s.state.Provisioned)
	default:
		s.state.Declaration = *m.declaring.outcome.Load()
		s.state.Provisioned = s.state.Provisioned || m.declaring.provisioned.Load()
		if m.declaring.applied.Load() {
			s.state.Applied = w.digest
		}
	}
	err := m.publish(ctx, s, w)
	if err != nil && m.declaring != nil && s.state.Declaration.Phase == decide.Done { // Helm waits for the Secrets
		s.state.Declaration = decide.Outcome{About: w.digest, Phase: decide.Waiting, Reason: err.Error()}
	}
	return err
}

func (m *manager) stopDeclaring() {
	if m.declaring != nil {
		m.declaring.cancel()
		m.declaring.running.Wait()
		m.declaring = nil
	}
}

// declaration applies one version of the release. Each of its steps can be repeated, also by another manager.
type declaration struct {
	*wanted
	node  *localNode
	group string

	cancel      context.CancelFunc
	running     sync.WaitGroup
	outcome     atomic.Pointer[decide.Outcome]
	provisioned atomic.Bool // see decide.State
	applied     atomic.Bool // only the first backup may be left
}

func startDeclaration(ctx context.Context, node *localNode, group string, w *wanted, provisioned bool) *declaration {
	d := &declaration{wanted: w, node: node, group: group}
	d.provisioned.Store(provisioned)
	d.progress("applying the declaration")
	ctx, d.cancel = context.WithCancel(ctx)
	d.running.Go(func() {
		attempts := 0
		err := poll(ctx, declarePause, func(ctx context.Context) error {
			attempts++
			err := d.attempt(ctx)
			if err != nil && attempts == declareAttempts {
				return refusal{err}
			}
			return err
		})
		if err != nil {
			d.outcome.Store(&decide.Outcome{About: d.digest, Phase: decide.Failed, Reason: err.Error()})
		} else {
			d.outcome.Store(&decide.Outcome{About: d.digest, Phase: decide.Done})
		}
	})
	return d
}

func (d *declaration) progress(reason string) {
	d.outcome.Store(&decide.Outcome{About: d.digest, Phase: decide.Waiting, Reason: reason})
}

func (d *declaration) attempt(ctx context.Context) error {
	for _, name := range slices.Sorted(maps.Keys(d.secrets)) {
		req := &clusterpb.SetSecretRequest{Group: d.group, Name: name, Value: d.secret(name)}
		if _, err := d.node.vault.SetSecret(ctx, req); err != nil {
			return fmt.Errorf("the secret %s: %s", name, status.Convert(err).Message())
		}
	}
	if d.Backup != "" && !d.provisioned.Load() {
		if err := d.provision(ctx); err != nil {
			return err
		}
	}
	d.provisioned.Store(true)
	if err := d.apply(ctx, d.declaration); err != nil {
		return err
	}
	d.applied.Store(true)
	if d.Backup == "" {
		return nil
	}
	own, _, err := d.listBackups(ctx)
	if err != nil || own > 0 {
		return err
	}
	_, err = runCairn(ctx, d.progress, "shard", "backup", "create", d.group, "--wait")
	return err
}

// secret returns the value of a secret. Like cairn secret set, it drops the newline at the end of a file.
func (w *wanted) secret(name string) string {
	return strings.TrimRight(string(w.secrets[name]), "\r\n")
}

// provision creates the group without its roles, so that no client can use the empty database. It then replaces that
// database by the one in the repository, or makes sure that there is none.
func (d *declaration) provision(ctx context.Context) error {
	empty, err := withoutObjects(d.declaration)
	if err != nil {
		return refusal{err}
	}
	if err := d.apply(ctx, empty); err != nil {
		return err
	}
	if err := d.awaitRestore(ctx); err != nil {
		return err
	}
	if err := poll(ctx, refreshInterval, d.checkCopies); err != nil {
		return err
	}
	own, foreign, err := d.listBackups(ctx)
	switch {
	case err != nil || own > 0:
		return err
	case !d.Restore && foreign > 0:
		return refusef("backup.url has the backups of another database: " +
			"choose another path, or restore that database with backup.restore=true")
	case !d.Restore:
		return nil
	case foreign == 0:
		return refusef("backup.restore is set, but backup.url has no backups")
	}
	_, err = runCairn(ctx, d.progress,
		"shard", "restore", d.group, "--latest", "--option", "take-over-repository=true", "--wait")
	return err
}

// awaitRestore waits for a restore that an earlier attempt has started.
func (d *declaration) awaitRestore(ctx context.Context) error {
	active, err := d.node.ListOperations(ctx, &clusterpb.ListOperationsRequest{})
	for _, op := range active.GetOperations() {
		if op.Kind == metapb.OperationKind_OPERATION_KIND_REPLACE {
			_, err = runCairn(ctx, d.progress, "op", "show", fmt.Sprint(op.OpId), "--wait")
		}
	}
	return err
}

// checkCopies fails until every copy has its data. A copy without data takes any backup for its own.
func (d *declaration) checkCopies(ctx context.Context) error {
	d.progress("the copies are being created")
	resp, err := d.node.ListShards(ctx, &clusterpb.ListShardsRequest{Group: d.group, Limit: 1})
	if err != nil {
		return err
	}
	for _, st := range resp.Shards {
		for _, r := range st.Descriptor_.GetReplicas() {
			isWhole := func(c *clusterpb.CopyStatus) bool { return c.NodeId == r.NodeId && c.Whole }
			if r.Kind != desc.Witness && !slices.ContainsFunc(st.Copies, isWhole) {
				return errors.New("a copy has no data yet")
			}
		}
		if slices.ContainsFunc(st.Copies, (*clusterpb.CopyStatus).GetServes) {
			return nil
		}
	}
	return errors.New("the database has no primary yet")
}

// listBackups counts the backups of the shard's present database, and the others in the repository.
func (d *declaration) listBackups(ctx context.Context) (own, foreign int, _ error) {
	resp, err := d.node.ListBackups(ctx, &clusterpb.ListBackupsRequest{Group: d.group})
	if err != nil {
		return 0, 0, fmt.Errorf("cannot read backup.url: %s", status.Convert(err).Message())
	}
	for _, b := range resp.Backups {
		if b.Outdated {
			foreign++
		}
	}
	return len(resp.Backups) - foreign, foreign, nil
}

func (d *declaration) apply(ctx context.Context, text string) error {
	const path = runDir + "/" + declarationKey
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		return err
	}
	_, err := runCairn(ctx, d.progress,
		"apply", "-f", path, "--bake", d.Bake.String(), "--deadline", d.Deadline.String())
	return err
}

func withoutObjects(declaration string) (string, error) {
	var file struct {
		Groups map[string]fields `yaml:"groups"`
		Rest   fields            `yaml:",inline"`
	}
	if err := yaml.Unmarshal([]byte(declaration), &file); err != nil {
		return "", err
	}
	for _, g := range file.Groups {
		delete(g, "objects")
	}
	text, err := yaml.Marshal(file)
	return string(text), err
}
