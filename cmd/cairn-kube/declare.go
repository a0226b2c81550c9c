package main

import (
	"context"
	"errors"
	"log/slog"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn-kube/internal/decide"
	"github.com/cairndb/cairn/internal/provision"
	"github.com/cairndb/cairn/internal/provision/declaration"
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
		if why := m.whyNotDeclare(ctx, s, w); why != "" {
			s.state.Declaration = decide.Outcome{About: w.digest, Phase: decide.Waiting, Reason: why}
		} else {
			m.declaring = m.startProvisioning(s, w)
		}
	default:
		s.state.Declaration = *m.declaring.outcome.Load()
		if m.declaring.isCreated.Load() && !s.state.Provisioned {
			s.state.Provisioned = true
			s.state.Restored = w.Restore
			s.state.CloneOf = ""
		}
		if m.declaring.isApplied.Load() {
			s.state.Applied = w.digest
		}
	}
	err := m.publish(ctx, s, w)
	if err != nil && m.declaring != nil && s.state.Declaration.Phase == decide.Done { // Helm waits for the Secrets
		s.state.Declaration = decide.Outcome{About: w.digest, Phase: decide.Waiting, Reason: err.Error()}
	}
	return err
}

func (m *manager) whyNotDeclare(ctx context.Context, s *snapshot, w *wanted) string {
	_, group, err := m.db.declarationOf(&w.values)
	if err != nil || group == nil { // the attempt reports the error
		return ""
	}
	policy, err := m.readPolicy(ctx)
	if err != nil {
		return err.Error()
	}
	copies := decide.Copies{Present: int(policy.GetReplicas()), Wanted: declaredCopies(group)}
	return decide.WhyNotDeclare(m.db.Group, copies, s.pods, s.nodes)
}

// declaredCopies returns the policy replicas of a group, or 0 if that is not a number.
func declaredCopies(group *declaration.Group) int {
	copies, _ := strconv.Atoi(group.Policy["replicas"])
	return copies
}

func (m *manager) stopDeclaring() {
	if m.declaring != nil {
		m.declaring.cancel()
		m.declaring.running.Wait()
		m.declaring = nil
	}
}

// provisioning applies one version of the release. It can be repeated, also by another manager.
type provisioning struct {
	*wanted
	cancel  context.CancelFunc
	running sync.WaitGroup
	outcome atomic.Pointer[decide.Outcome]

	isRecovering bool // the standbys of a rediscovered group may still be cloning, so the primary may accept no writes

	isCreated atomic.Bool // see decide.State.Provisioned
	isApplied atomic.Bool // only the first backup may be left
}

func (m *manager) startProvisioning(s *snapshot, w *wanted) *provisioning {
	p := &provisioning{wanted: w, isRecovering: s.state.Rediscovery != "" && s.state.Applied == ""}
	p.report("applying the declaration")
	provisioner := provision.New(provision.Config{
		Conn:   m.node.conn,
		Author: m.pod,
		Gates:  w.gates(),
		Names:  s.withNames,
		Report: p.report,
	})
	ctx, cancel := context.WithCancel(m.lifetime)
	p.cancel = cancel
	p.running.Go(func() {
		attempts := 0
		err := poll(ctx, declarePause, func(ctx context.Context) error {
			attempts++
			err := p.attempt(ctx, provisioner, m.db)
			_, isInvalid := errors.AsType[*provision.InvalidError](err)
			_, hasFailed := errors.AsType[*provision.FailedError](err)
			if isInvalid || hasFailed || err != nil && attempts == declareAttempts {
				return refusal{err}
			}
			return err
		})
		if err != nil {
			p.outcome.Store(&decide.Outcome{About: p.digest, Phase: decide.Failed, Reason: err.Error()})
		} else {
			p.outcome.Store(&decide.Outcome{About: p.digest, Phase: decide.Done})
		}
	})
	return p
}

func (p *provisioning) report(line string) {
	slog.Info("provisioning", "progress", line)
	p.outcome.Store(&decide.Outcome{About: p.digest, Phase: decide.Waiting, Reason: line})
}

func (p *provisioning) attempt(ctx context.Context, provisioner *provision.Provisioner, db database) error {
	file, _, declarationErr := db.declarationOf(&p.values)
	restore, restoreErr := restoreOf(p.Restore)
	if err := errors.Join(declarationErr, restoreErr); err != nil {
		return refusal{err}
	}
	if !db.exists() {
		_, err := provisioner.Apply(ctx, file, provision.ApplyOptions{MayWeaken: p.AcceptWeakerPromise})
		return err
	}
	if p.isRecovering {
		if err := provisioner.AwaitComplete(ctx, db.Group); err != nil {
			return err
		}
	}
	secrets := map[string]string{}
	for name := range p.secrets {
		secrets[name] = p.secret(name)
	}
	_, err := provisioner.Provision(ctx, provision.Database{
		Group:         db.Group,
		File:          file,
		Secrets:       secrets,
		HasRepository: p.Backup != "",
		Restore:       restore,
		MayWeaken:     p.AcceptWeakerPromise,
		Reached: func(stage provision.Stage) error {
			p.isCreated.Store(true)
			p.isApplied.Store(stage == provision.Applied)
			return nil
		},
	})
	return err
}

// secret returns the value of a secret. Like cairn secret set, it drops the newline at the end of a file.
func (w *wanted) secret(name string) string {
	return strings.TrimRight(string(w.secrets[name]), "\r\n")
}

// gates returns the policy for the rollouts of new pods and of new settings.
func (w *wanted) gates() *metapb.RolloutPolicy {
	return &metapb.RolloutPolicy{
		BakeMillis:     uint64(w.Bake.Milliseconds()),
		DeadlineMillis: uint64(w.Deadline.Milliseconds()),
		IgnoreWindow:   w.IgnoreWindow,
	}
}
