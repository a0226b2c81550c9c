package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn-kube/internal/decide"
)

// readinessAddress is where the kubelet probes the sidecar.
const readinessAddress = ":7401"

func newSidecar() *cobra.Command {
	c := &cobra.Command{Use: "sidecar", Short: "Report the state of a pod, and manage the release beside the leader"}
	return withRelease(c, func(ctx context.Context, r *release) error {
		node, err := dialNode()
		if err != nil {
			return err
		}
		l, err := net.Listen("tcp", readinessAddress)
		if err != nil {
			return err
		}
		server := &http.Server{Handler: &readiness{pod: r.pod, node: node, db: r.db}}
		server.ReadHeaderTimeout = requestTimeout
		go func() { _ = server.Serve(l) }() // returns when the server is closed
		defer server.Close()

		loops := newTasks(r)
		loops.start(ctx, "report its errors", refreshInterval, loops.report)
		own := &ownPod{release: r, node: node, lastMember: time.Now()}
		loops.start(ctx, "look after its pod", time.Second, own.step)
		loops.start(ctx, "keep the objects of the release", repairInterval, newRepair(r).step)
		m := &manager{release: r, node: node, lifetime: ctx}
		loops.start(ctx, "apply the release", refreshInterval, m.step)
		if r.db.exists() {
			routes := &routing{release: r}
			loops.start(ctx, "update the Services", roleInterval, routes.step)
		}
		loops.running.Wait()
		m.stopDeclaring()
		return nil
	})
}

// readiness answers the readiness probe of a pod, without the API server.
type readiness struct {
	pod     string
	node    *localNode
	db      database
	reason  atomic.Value // the string that was logged last
	settled atomic.Bool  // see decide.WhyNotSettled; it never ends, and takes a scan of the range index to learn
}

func (r *readiness) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	ctx, cancel := context.WithTimeout(req.Context(), probeTimeout)
	defer cancel()
	for _, check := range []func(context.Context) error{r.node.checkReady, r.checkSettled, r.checkDatabase} {
		if err := check(ctx); err != nil {
			if previous := r.reason.Swap(err.Error()); previous != err.Error() { // the kubelet drops the answer's body
				slog.Info("the pod is not ready", "reason", err)
			}
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
			return
		}
	}
	r.reason.Store("")
}

func (r *readiness) checkSettled(ctx context.Context) error {
	if r.settled.Load() {
		return nil
	}
	nodes, err := r.node.ListNodes(ctx, &clusterpb.ListNodesRequest{})
	if err != nil {
		return err
	}
	index, err := r.node.ListRanges(ctx, &clusterpb.ListRangesRequest{})
	if err != nil {
		return err
	}
	if why := decide.WhyNotSettled(r.pod, recordsOf(nodes), index.Ranges); why != "" {
		return errors.New(why)
	}
	r.settled.Store(true)
	return nil
}

func (r *readiness) checkDatabase(ctx context.Context) error {
	if !r.db.exists() {
		return nil
	}
	servers, err := r.db.readServers(ctx)
	if err != nil || decide.AllServe(servers) {
		return err
	}
	shards, err := r.node.ListRanges(ctx, &clusterpb.ListRangesRequest{Keyspace: r.db.Group})
	if status.Code(err) == codes.NotFound {
		return nil
	} else if err != nil {
		return err
	}
	self, err := r.node.member(ctx)
	if err != nil {
		return err
	}
	if decide.Serves(decide.RoleOf(servers)) {
		if why := decide.WhyNotVoting(self.Node, shards.Ranges, servers); why != "" {
			return errors.New(why)
		}
		return nil
	}
	policy, err := r.node.GetPolicy(ctx, &clusterpb.GetPolicyRequest{Keyspace: r.db.Group})
	if err != nil {
		return err
	}
	if why := decide.WhyNotSpare(self.Node, shards.Ranges, policy.Effective.GetPlacement()); why != "" {
		return errors.New(why)
	}
	return nil
}

// ownPod records that the node has joined, and deletes the pod when the node needs a new one.
type ownPod struct {
	*release
	node *localNode

	lastMember time.Time // when the node last answered as a member
	joined     bool
}

func (o *ownPod) step(ctx context.Context) error {
	if exists(restartFile) {
		return o.replace(ctx, "a rolling restart has stopped the node")
	}
	self, err := o.node.member(ctx)
	if err == nil {
		o.lastMember = time.Now()
		return o.recordJoin(ctx, self)
	}
	if time.Since(o.lastMember) < joinTime {
		return nil
	}
	start, _, state, err := o.howToStart(ctx)
	if err != nil || start == decide.Resume {
		return err
	} else if start == decide.Join {
		return o.replace(ctx, "the node needs a new join token")
	}
	var settings nodeSettings
	if err := readYAML(nodeFile, &settings); err != nil {
		return err
	}
	if settings.BootstrapExpect > decide.Founders(state.Replicas) {
		return o.replace(ctx, "the node waits for more founders than the release now has")
	}
	return nil
}

func (o *ownPod) replace(ctx context.Context, reason string) error {
	slog.Info("deleting this pod", "reason", reason)
	return o.deletePod(ctx, o.pod, os.Getenv("POD_UID"))
}

func (o *ownPod) recordJoin(ctx context.Context, self decide.Member) error {
	if o.joined {
		return nil
	}
	if !exists(memberFile) {
		if err := writeYAML(memberFile, self); err != nil {
			return err
		}
	}
	if o.node.checkReady(ctx) != nil {
		return nil // a founder needs its settings until another node has its replicas
	}
	// If the volume is emptied while the pod lives, its next container must neither found a cluster nor replace a node.
	var settings nodeSettings
	if err := readYAML(nodeFile, &settings); err != nil {
		return err
	}
	if err := writeYAML(nodeFile, nodeSettings{Locality: settings.Locality, Join: settings.Join}); err != nil {
		return err
	}
	err := o.setRequest(ctx, volumeReport{})
	o.joined = err == nil
	return err
}

func newRestart() *cobra.Command {
	return &cobra.Command{
		Use:   "restart",
		Short: "Let the sidecar delete the pod; this is the --restart-command of the node",
		Args:  cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			if err := os.WriteFile(restartFile, nil, 0o600); err != nil {
				return err
			}
			select {
			case <-c.Context().Done():
				return nil
			case <-time.After(restartWait):
				return errors.Join(fmt.Errorf("the pod was not deleted within %s", restartWait), os.Remove(restartFile))
			}
		},
	}
}
