package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn-kube/internal/decide"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/provision"
	"github.com/cairndb/cairn/meta/diagnosis"
	"github.com/cairndb/cairn/meta/operation"
)

// manager makes the cluster match the release. It acts only beside the leader of `sys`. Two managers can overlap
// briefly, which is safe: Cairn checks each of their requests, and the state changes by compare-and-swap.
type manager struct {
	*release
	node     *localNode
	lifetime context.Context // of the sidecar

	admitted   decide.Pod // the last pod that got a token
	admittedAt time.Time
	declaring  *provisioning // nil: none has started
}

// snapshot is what one step of the manager has read. The step changes state, and stores it at its end.
type snapshot struct {
	state storedState
	nodes []*metapb.NodeRecord
	pods  decide.Pods
}

func (m *manager) step(ctx context.Context) error {
	self, err := m.node.member(ctx)
	if err != nil {
		return nil // the readiness probe reports that
	}
	nodes, err := m.node.ListNodes(ctx, &clusterpb.ListNodesRequest{})
	if err != nil || nodes.ToldBy == 0 {
		return err
	} else if nodes.ToldBy != self.Node {
		m.stopDeclaring()
		return nil
	}
	s := &snapshot{nodes: recordsOf(nodes)}
	s.state, err = m.readState(ctx)
	switch {
	case err != nil:
		return err
	case s.state.Cluster == "":
		return m.recordCluster(ctx, s.state, self.Cluster)
	case s.state.Cluster != self.Cluster:
		return fmt.Errorf("this node belongs to cluster %s, but the ConfigMap %s names cluster %s",
			self.Cluster, s.state.object.Name, s.state.Cluster)
	}
	s.state.Removed = decide.Removed(s.nodes)
	s.pods, err = m.readPods(ctx)
	if err != nil {
		return err
	}
	errs := []error{m.admit(ctx, s), m.scaleIn(ctx, s)}
	w, err := m.readWanted(ctx, s.state.State, s.pods.Revision)
	if err == nil && m.isDiscovered(ctx, s, w) {
		errs = append(errs, m.rollOut(ctx, s, w), m.declare(ctx, s, w))
		if phase, reason := decide.Verdict(s.state.State, s.pods, w.digest); phase == decide.Failed {
			errs = append(errs, errors.New(reason)) // no Helm command may be waiting for that result
		}
	}
	return errors.Join(append(errs, err, m.writeState(ctx, s.state))...)
}

// recordCluster stores the ID of the cluster, before the cluster gets any data. If it has a database already, the state
// was lost, and that database must not pass for the result of the restore that the values ask for now.
func (m *manager) recordCluster(ctx context.Context, s storedState, cluster string) (err error) {
	s.Cluster = cluster
	s.Provisioned, err = provision.New(provision.Config{Conn: m.node.conn}).Exists(ctx, m.db.Group)
	if err != nil {
		return err
	}
	return m.writeState(ctx, s)
}

// admit gives a join token to one pod at a time.
func (m *manager) admit(ctx context.Context, s *snapshot) error {
	s.state.Admission = ""
	isJoining := func(p decide.Pod) bool { return p.UID == m.admitted.UID && p.Request != "" }
	if time.Since(m.admittedAt) < joinTime && slices.ContainsFunc(s.pods.All, isJoining) {
		return nil
	}
	pod := decide.NextToAdmit(s.pods.All[:min(len(s.pods.All), s.state.Replicas)], m.admitted.Name)
	if pod == nil {
		return nil
	}
	m.admitted = decide.Pod{Name: pod.Name} // its turn is over, even if it is refused
	nodes, err := m.node.Status(ctx, &clusterpb.StatusRequest{})
	if err != nil {
		return err
	}
	index, err := m.node.ListRanges(ctx, &clusterpb.ListRangesRequest{})
	if err != nil {
		return err
	}
	s.state.Admission = decide.WhyNotAdmit(pod.Name, nodes.Nodes, index.Ranges)
	if s.state.Admission != "" {
		return nil
	}
	req := &clusterpb.CreateTokenRequest{TtlMicros: joinTime.Microseconds(), Uses: 1}
	token, err := m.node.trust.CreateToken(ctx, req)
	if err != nil {
		return err
	}
	data := map[string][]byte{podUIDKey: []byte(pod.UID), tokenKey: []byte(token.Token), issuerKey: []byte(m.pod)}
	if err := m.secrets.patch(ctx, m.name+joinSuffix, fields{"data": data}); err != nil {
		return err
	}
	slog.Info("admitting a pod", "pod", pod.Name)
	m.admitted = *pod
	m.admittedAt = time.Now()
	return nil
}

// scaleIn decommissions the nodes of the pods that the StatefulSet is about to lose.
func (m *manager) scaleIn(ctx context.Context, s *snapshot) error {
	about := strconv.Itoa(s.state.Replicas)
	if why := decide.WhyNotScaleIn(s.state.State, s.pods); why != "" {
		s.state.ScaleIn = decide.Outcome{About: about, Phase: decide.Failed, Reason: why}
		return nil
	}
	surplus := decide.Surplus(m.name, s.state.Replicas, s.nodes)
	if len(surplus) == 0 {
		s.state.ScaleIn = decide.Outcome{About: about, Phase: decide.Done}
		return nil
	} else if s.state.ScaleIn.Is(about, decide.Failed) {
		return nil
	}
	active, err := m.node.ListOperations(ctx, &clusterpb.ListOperationsRequest{})
	if err != nil {
		return err
	}
	s.state.ScaleIn = decide.Outcome{About: about, Phase: decide.Waiting, Reason: "the replicas are moving"}
	for _, op := range active.Operations {
		if op.Kind == metapb.OperationKind_OPERATION_KIND_DECOMMISSION {
			s.state.ScaleIn.Reason = s.withNames(cmp.Or(op.Waiting, s.state.ScaleIn.Reason))
			return nil
		}
	}
	op := &metapb.Operation{Kind: metapb.OperationKind_OPERATION_KIND_DECOMMISSION, Nodes: surplus}
	preview, err := m.node.StartOperation(ctx, &clusterpb.StartOperationRequest{Operation: op, DryRun: true})
	if weakened := preview.GetWeakened(); len(weakened) > 0 && !s.state.AcceptWeakerPromise {
		s.state.ScaleIn.Phase = decide.Failed
		s.state.ScaleIn.Reason = s.withNames(weakened[0].What) + ": confirm with the value acceptWeakerPromise"
		return nil
	}
	if err == nil {
		_, err = m.node.StartOperation(ctx, &clusterpb.StartOperationRequest{Operation: op})
	}
	if status.Code(err) == codes.FailedPrecondition {
		s.state.ScaleIn.Phase = decide.Failed
		s.state.ScaleIn.Reason = s.withNames(status.Convert(err).Message())
		return nil
	}
	return err
}

// rollOut replaces the outdated pods through rolling restarts, so that Cairn's gates apply.
func (m *manager) rollOut(ctx context.Context, s *snapshot, w *wanted) error {
	ops, err := m.node.ListOperations(ctx, &clusterpb.ListOperationsRequest{Ended: true})
	if err != nil {
		return err
	}
	planned := s.state.Restart
	op := planned.Find(ops.Operations)
	step := decide.NextRolloutStep(s.state.State, s.pods, s.nodes, op)
	if op == nil || !operation.Active(op) {
		s.state.Restart = nil
	}
	s.state.Rollout = step.Outcome
	s.state.Rollout.Reason = s.withNames(step.Outcome.Reason)
	if step.Cancel {
		const cancel = clusterpb.OperationChange_OPERATION_CHANGE_CANCEL
		_, err := m.node.ChangeOperation(ctx, &clusterpb.ChangeOperationRequest{OpId: op.OpId, Change: cancel})
		return err
	} else if step.Restart == 0 {
		return nil
	}
	if op != nil || planned == nil || planned.Node != step.Restart || planned.Revision != s.pods.Revision {
		s.state.Restart = decide.NewRestart(s.pods.Revision, step.Restart, ops.Operations)
		return nil // the next step starts it, once it is stored
	}
	s.state.Restart = planned
	policy, err := m.readPolicy(ctx)
	if err != nil {
		return err
	}
	restart := &metapb.Rollout{
		Kind:   metapb.RolloutKind_ROLLOUT_KIND_RESTART,
		Scope:  []uint64{step.Restart},
		Policy: w.gates(),
	}
	restart.Policy.Force = decide.RestartNeedsDowntime(s.pods, policy)
	_, err = m.node.StartOperation(ctx, &clusterpb.StartOperationRequest{
		Operation: &metapb.Operation{Kind: metapb.OperationKind_OPERATION_KIND_ROLLOUT, Rollout: restart},
	})
	if err != nil {
		s.state.Rollout.Reason = s.withNames(status.Convert(err).Message())
	}
	return err
}

// readPolicy returns the policy of the database's group, or nil if there is no such group.
func (m *manager) readPolicy(ctx context.Context) (*metapb.PlacementPolicy, error) {
	if !m.db.exists() {
		return nil, nil
	}
	resp, err := m.node.GetPolicy(ctx, &clusterpb.GetPolicyRequest{Keyspace: m.db.Group})
	if status.Code(err) == codes.NotFound {
		return nil, nil
	}
	return resp.GetEffective().GetPlacement(), err
}

// withNames replaces the IDs of nodes in a text of Cairn by the names of their pods.
func (s *snapshot) withNames(text string) string {
	pod := func(id uint64) string {
		for _, n := range s.nodes {
			if n.NodeId == id {
				return n.Name
			}
		}
		return base.NodeID(id).String()
	}
	noShard := func(uint64) (string, uint32) { return "", 0 }
	return diagnosis.Names{Node: pod, Shard: noShard}.Expand(text)
}
