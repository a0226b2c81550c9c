package server

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/node/etcdapi"
	"github.com/cairndb/cairn/node/service"
)

// This file answers health probes: /health in the form of etcd before 3.5.11, and /livez and /readyz in that of later
// versions, whose checks can also be called one by one.
//
// /livez and /health?serializable=true report on the process: they fail only if a restart could help. They still
// succeed if other nodes are down, or if the node waits for a cluster. /readyz and /health report whether clients may
// be sent to the node. A probe has a short time-out, so each check uses what the node knows itself, and only the
// linearizable read asks other nodes, and waits at most service.HealthTimeout.

// checker runs the checks.
type checker struct{ cfg *HTTPConfig }

// check is a named health check. Checks that also exist in etcd have the same name as there.
type check struct {
	name string
	run  func(context.Context) error
}

func (k *checker) livez() []check {
	return []check{{"serializable_read", k.live}}
}

func (k *checker) readyz() []check {
	return []check{
		{"data_corruption", k.notCorrupt},
		{"serializable_read", k.live},
		{"linearizable_read", k.read},
		{"non_learner", k.nonLearner},
		{"serving", k.serving}, // Cairn's own
	}
}

// timeout returns the limit of one probe.
func (k *checker) timeout() time.Duration {
	if k.cfg.RoundTrip == nil {
		return service.HealthTimeout
	}
	return service.HealthTimeout + healthRoundTrips*k.cfg.RoundTrip()
}

// live checks that the store of this process can be read, and that none of its loops is stuck.
func (k *checker) live(context.Context) error { return k.cfg.Live() }

// read makes a linearizable read of the default keyspace, unless the node knows no leader.
func (k *checker) read(ctx context.Context) error {
	if k.cfg.IsMember() {
		if err := etcdapi.AwaitLeaderBriefly(ctx, k.cfg.HasLeader); err != nil {
			return err
		}
	}
	_, err := pb.NewKVClient(k.cfg.Conn).Range(ctx, &pb.RangeRequest{Key: []byte("health"), KeysOnly: true})
	return err
}

func (k *checker) notCorrupt(context.Context) error {
	for _, a := range k.cfg.Alarms() {
		if a.Alarm == pb.AlarmType_CORRUPT {
			return fmt.Errorf("alarm activated: %s", a.Alarm)
		}
	}
	return nil
}

// nonLearner checks that this node is a voting member in the list from which clients learn endpoints.
func (k *checker) nonLearner(ctx context.Context) error {
	resp, err := pb.NewClusterClient(k.cfg.Conn).MemberList(ctx, &pb.MemberListRequest{})
	if err != nil {
		return err
	}
	for _, m := range resp.Members {
		if m.ID == resp.Header.GetMemberId() {
			if m.IsLearner {
				return errors.New("not supported for learner")
			}
			return nil
		}
	}
	return errors.New("this node is not in the member list")
}

// serving returns the status of gRPC's health service: not serving before the cluster has registered the node, nor
// while it is leaving or stopping.
func (k *checker) serving(ctx context.Context) error {
	resp, err := healthpb.NewHealthClient(k.cfg.Conn).Check(ctx, &healthpb.HealthCheckRequest{})
	if err == nil && resp.Status != healthpb.HealthCheckResponse_SERVING {
		err = errors.New(
			"clients should use another node: this one has not joined its cluster yet, or is leaving or stopping")
	}
	return err
}

// install serves the checks under a path, together and one by one.
func (k *checker) install(handle func(string, http.HandlerFunc), path string, checks []check) {
	handle("/"+path, func(w http.ResponseWriter, r *http.Request) {
		excluded := r.URL.Query()["exclude"] // unknown checks are ignored: another version may have them
		isExcluded := func(c check) bool { return slices.Contains(excluded, c.name) }
		k.answer(w, r, path, slices.DeleteFunc(slices.Clone(checks), isExcluded))
	})
	for _, c := range checks {
		handle("/"+path+"/"+c.name, func(w http.ResponseWriter, r *http.Request) { k.answer(w, r, path, []check{c}) })
	}
}

// answer runs checks concurrently. It lists their results if one failed, or if the probe asks for that.
func (k *checker) answer(w http.ResponseWriter, r *http.Request, path string, checks []check) {
	ctx, cancel := context.WithTimeout(r.Context(), k.timeout())
	defer cancel()
	errs := make([]error, len(checks))
	var running sync.WaitGroup
	for i, c := range checks {
		running.Go(func() { errs[i] = c.run(ctx) })
	}
	running.Wait()
	var results strings.Builder
	failed := false
	for i, c := range checks {
		if errs[i] != nil {
			failed = true
			fmt.Fprintf(&results, "[-]%s failed: %v\n", c.name, reason(errs[i]))
		} else {
			fmt.Fprintf(&results, "[+]%s ok\n", c.name)
		}
	}
	if failed {
		k.cfg.Logger.Info("health check failed", "path", path, "checks", strings.TrimSpace(results.String()))
		http.Error(w, results.String(), http.StatusServiceUnavailable)
		return
	}
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	if _, verbose := r.URL.Query()["verbose"]; verbose {
		_, _ = fmt.Fprint(w, results.String()) // an error means that the client is gone
	}
	_, _ = fmt.Fprint(w, "ok\n")
}

// reason returns the text of an error without gRPC's prefix. All timeouts get the same text, although gRPC's client and
// server word them differently.
func reason(err error) string {
	if status.Code(err) == codes.DeadlineExceeded {
		return context.DeadlineExceeded.Error()
	}
	return status.Convert(err).Message()
}

// verdict is the answer of /health. Health is "true" or "false".
type verdict struct {
	Health string `json:"health"`
	Reason string `json:"reason"`
}

// health answers /health. The node is unhealthy if an alarm is raised that the request does not exclude, if it knows no
// leader, or if a read fails.
func (h *HTTPHandler) health(k *checker) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		v := k.verdict(r.Context(), r.URL.Query()["exclude"], r.URL.Query().Get("serializable") == "true")
		if v.Health == "true" {
			h.healthy.Add(1)
			writeJSON(w, v)
			return
		}
		h.unhealthy.Add(1)
		k.cfg.Logger.Info("health check failed", "path", "health", "reason", v.Reason)
		w.Header().Set("Content-Type", "text/plain; charset=utf-8") // as in etcd
		w.Header().Set("X-Content-Type-Options", "nosniff")
		w.WriteHeader(http.StatusServiceUnavailable)
		writeJSON(w, v)
		_, _ = fmt.Fprintln(w)
	}
}

func (k *checker) verdict(ctx context.Context, excluded []string, serializable bool) verdict {
	for _, a := range k.cfg.Alarms() {
		if !slices.Contains(excluded, a.Alarm.String()) {
			return verdict{"false", "ALARM " + a.Alarm.String()}
		}
	}
	ctx, cancel := context.WithTimeout(ctx, k.timeout())
	defer cancel()
	run := k.read
	if serializable {
		run = k.live
	}
	err := run(ctx)
	switch {
	case err == nil:
		return verdict{Health: "true"}
	case errors.Is(err, rpctypes.ErrGRPCNoLeader):
		return verdict{"false", "RAFT NO LEADER"}
	}
	return verdict{"false", "RANGE ERROR:" + reason(err)}
}
