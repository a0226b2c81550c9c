package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	quantity "k8s.io/apimachinery/pkg/api/resource"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
)

// This file has the two changes that the first Job makes to the StatefulSet.

// resizeTemplates gives the claim templates the sizes in the values. Kubernetes cannot change them, so it replaces the
// StatefulSet by a copy, which adopts the pods. It leaves that to no other program, because none may follow.
func (p *preparation) resizeTemplates(ctx context.Context) error {
	set, err := p.statefulSets.Get(ctx, p.name, meta.GetOptions{})
	if err != nil {
		return ignoreNotFound(err)
	}
	if changed, err := setSizes(set, p.Volumes); err != nil || !changed {
		return err
	}
	trial := manifestOf(set)
	trial.SetName(p.name + trialSuffix)
	options := meta.ApplyOptions{FieldManager: p.pod, DryRun: []string{meta.DryRunAll}}
	_, err = p.statefulSets.Apply(ctx, trial.GetName(), trial, options)
	if apierrors.IsForbidden(err) || apierrors.IsInvalid(err) || apierrors.IsBadRequest(err) {
		return refusef("storage: Kubernetes would refuse a StatefulSet with these sizes: %w", err)
	} else if err != nil {
		return err
	}
	slog.Info("replacing the StatefulSet without its pods, because the size of a volume has changed")
	// Neither a signal nor an error may separate the deletion from the creation.
	return poll(context.WithoutCancel(ctx), time.Second, func(ctx context.Context) error {
		return p.replaceStatefulSet(ctx, set)
	})
}

// replaceStatefulSet takes the next step, and returns nil once the successor of a StatefulSet exists.
func (p *preparation) replaceStatefulSet(ctx context.Context, set *unstructured.Unstructured) error {
	switch present, err := p.statefulSets.get(ctx, p.name); {
	case apierrors.IsNotFound(err):
		return recreate(ctx, p.statefulSets, set, p.pod)
	case err != nil || present.UID != set.GetUID():
		return err
	}
	err := p.statefulSets.Delete(ctx, p.name, meta.DeleteOptions{
		PropagationPolicy: new(meta.DeletePropagationOrphan),
		Preconditions:     &meta.Preconditions{UID: new(set.GetUID())},
	})
	return errors.Join(errors.New("the StatefulSet is releasing its pods"), ignoreNotFound(err))
}

// setSizes changes the claim templates of a StatefulSet, and reports whether any had another size. It works on the
// object as it was read, because this program's types may lack fields that the API server has.
func setSizes(set *unstructured.Unstructured, sizes map[string]string) (changed bool, _ error) {
	path := []string{"spec", "resources", "requests", "storage"}
	found, _, _ := unstructured.NestedFieldNoCopy(set.Object, "spec", "volumeClaimTemplates")
	templates, _ := found.([]any)
	for _, element := range templates {
		template, _ := element.(fields)
		name, _, _ := unstructured.NestedString(template, "metadata", "name")
		text, _, _ := unstructured.NestedString(template, path...)
		present, presentErr := quantity.ParseQuantity(text)
		wanted, wantedErr := quantity.ParseQuantity(sizes[name])
		if presentErr != nil || wantedErr != nil || present.Equal(wanted) {
			continue
		}
		if err := unstructured.SetNestedField(template, sizes[name], path...); err != nil {
			return false, fmt.Errorf("the claim template %s: %w", name, err)
		}
		changed = true
	}
	return changed, nil
}

// scale sets the number of pods, unless Helm does that after this Job. A tool without hooks would remove the pods
// before their nodes have left the cluster.
func (p *preparation) scale(ctx context.Context) error {
	if p.Job == "" {
		return nil
	}
	return p.statefulSets.patch(ctx, p.name, fields{"spec": fields{"replicas": p.Replicas}})
}

// restorePods brings back the pods that kubectl apply has removed. That happens if the previous manifest had a number
// of pods, whose absence then counts as one. A StatefulSet that has never changed has lost no pod.
func (p *preparation) restorePods(ctx context.Context, replicas int) error {
	set, err := p.statefulSets.get(ctx, p.name)
	if err != nil || set.Generation <= 1 || int(*set.Spec.Replicas) >= replicas {
		return err
	}
	return p.statefulSets.patchIfUnchanged(ctx, set, "spec", fields{"replicas": replicas})
}
