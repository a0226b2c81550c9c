package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"time"

	"go.yaml.in/yaml/v3"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/client-go/dynamic"
)

// repair creates the release's ConfigMaps, Secrets and Services again if they are deleted. Every sidecar keeps a copy
// of them in its memory, because some have content that exists nowhere else, such as the passphrase of the backups.
type repair struct {
	*release
	copies  map[objectName]*objectCopy
	clients []client // as last read
}

type objectName struct{ kind, name string }

type objectCopy struct {
	object       *unstructured.Unstructured // nil: this sidecar has never seen it
	readAt       time.Time
	missingSince time.Time // zero: it exists
}

func newRepair(r *release) *repair { return &repair{release: r, copies: map[objectName]*objectCopy{}} }

func (r *repair) step(ctx context.Context) error {
	if stored, err := r.configMaps.get(ctx, r.name); err == nil { // keep reports the error
		var v values
		if yaml.Unmarshal([]byte(stored.Data[valuesKey]), &v) == nil {
			r.clients = v.Clients
		}
	}
	var errs []error
	for _, object := range r.objects() {
		err := r.keep(ctx, object)
		errs = append(errs, err)
		if _, isAnswer := errors.AsType[*apierrors.StatusError](err); err != nil && !isAnswer {
			break // the other requests would wait as long
		}
	}
	return errors.Join(errs...)
}

// objects lists what the chart's rbac.yaml lets the sidecar create.
func (r *repair) objects() (all []objectName) {
	add := func(kind string, suffixes ...string) {
		for _, suffix := range suffixes {
			all = append(all, objectName{kind, r.name + suffix})
		}
	}
	add("ConfigMap", "", stateSuffix)
	add("Secret", joinSuffix)
	add("Service", nodesSuffix)
	if r.db.exists() {
		add("Secret", secretsSuffix, appSuffix)
	} else {
		add("Service", "")
	}
	if r.db.hasPrimary() {
		add("Service", primarySuffix, standbySuffix)
	}
	for _, port := range slices.Sorted(maps.Keys(r.db.Ports)) {
		add("Service", "-"+port)
	}
	for _, c := range r.clients {
		all = append(all, objectName{"Secret", c.Secret})
	}
	return all
}

// keep reads an object, or creates it from its copy once it has been missing for repairAfter.
func (r *repair) keep(ctx context.Context, name objectName) error {
	api := map[string]dynamic.ResourceInterface{
		"ConfigMap": r.configMaps,
		"Secret":    r.secrets,
		"Service":   r.services,
	}[name.kind]
	if r.copies[name] == nil {
		r.copies[name] = &objectCopy{}
	}
	c := r.copies[name]
	object, err := api.Get(ctx, name.name, meta.GetOptions{})
	if err == nil {
		*c = objectCopy{object: object, readAt: time.Now()}
	}
	if !apierrors.IsNotFound(err) {
		return err
	}
	if c.missingSince.IsZero() {
		c.missingSince = time.Now()
	}
	if c.object == nil || c.missingSince.Sub(c.readAt) > maxCopyAge {
		return err
	} else if time.Since(c.missingSince) < repairAfter {
		return nil
	}
	if set, err := r.statefulSets.get(ctx, r.name); err != nil || set.DeletionTimestamp != nil {
		return err // the release is being uninstalled
	}
	slog.Warn("creating a deleted object again", "kind", name.kind, "name", name.name)
	if err := recreate(ctx, api, c.object, r.pod); err != nil {
		return fmt.Errorf("create the deleted %s %s again: %w", name.kind, name.name, err)
	}
	return nil
}
