package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"time"

	apps "k8s.io/api/apps/v1"

	"github.com/cairndb/cairn/cmd/cairn-kube/internal/decide"
)

// routing leads the Services to this pod, as its role demands. Fencing does not depend on it: a former primary refuses
// the clients that a stale Service still sends to it.
type routing struct {
	*release
	role      string    // as last read
	checkedAt time.Time // when the Service and the label last matched that role; zero: they may not
}

// step acts at once on a new role. Otherwise it looks at the objects at an interval, because anyone may change them.
func (r *routing) step(ctx context.Context) error {
	role, _ := r.db.readRole(ctx) // without an agent the pod has no role, and the readiness probe reports the error
	isNew := role != r.role || r.checkedAt.IsZero()
	if !isNew && time.Since(r.checkedAt) < refreshInterval {
		return nil
	}
	r.role = role
	r.checkedAt = time.Time{} // a request that fails may still take effect
	var err error
	// Kubernetes applies a claim while the promotion runs. Only a primary repeats it, because a promotion can be stale.
	if r.db.hasPrimary() && (isNew && decide.Leads(role) || role == decide.RolePrimary) {
		err = r.claimService(ctx)
	}
	if err := errors.Join(err, r.setLabel(ctx, role)); err != nil {
		return err
	}
	r.checkedAt = time.Now()
	return nil
}

func (r *routing) setLabel(ctx context.Context, role string) error {
	pod, err := r.pods.get(ctx, r.pod)
	if err != nil || pod.Labels[roleLabel] == role {
		return err
	}
	return r.pods.patch(ctx, r.pod, fields{"metadata": fields{"labels": fields{roleLabel: orNull(role)}}})
}

// claimService points the Service of the primary to this pod. Its selector names one pod, so it never has two
// endpoints, and a primary that is cut off has nothing to undo.
//
// The role is confirmed between the read and the conditional write. So once a later primary has written the Service,
// a late request of this one fails.
func (r *routing) claimService(ctx context.Context) error {
	service, err := r.services.get(ctx, r.name+primarySuffix)
	if err != nil || maps.Equal(service.Spec.Selector, map[string]string{apps.StatefulSetPodNameLabel: r.pod}) {
		return err
	}
	if role, err := r.db.readRole(ctx); !decide.Leads(role) {
		return err
	}
	slog.Info("pointing the Service to this pod", "service", service.Name)
	selector := fields{}
	for key := range service.Spec.Selector {
		selector[key] = nil
	}
	selector[apps.StatefulSetPodNameLabel] = r.pod
	return r.services.patchIfUnchanged(ctx, service, "spec", fields{"selector": selector})
}

// readRole returns the state of this pod's database, or "" if the pod has no copy.
func (d database) readRole(ctx context.Context) (string, error) {
	servers, err := d.readServers(ctx)
	return decide.RoleOf(servers), err
}

// readServers returns the servers of this pod. Unless the release is sharded, only the first one counts.
func (d database) readServers(ctx context.Context) (servers []decide.Server, _ error) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	body, err := httpGet(ctx, http.DefaultClient, fmt.Sprintf("http://127.0.0.1:%d/status", d.HTTPPort))
	if err != nil {
		return nil, err
	}
	if err := json.Unmarshal(body, &servers); err != nil {
		return nil, err
	}
	if d.hasPrimary() {
		return servers[:min(1, len(servers))], nil
	}
	return servers, nil
}
