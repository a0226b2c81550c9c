package main

import (
	"context"
	"encoding/json"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/dynamic"
)

// resource gives a type to the objects of the dynamic client. The typed client would link every API group of
// Kubernetes.
type resource[T any] struct{ dynamic.ResourceInterface }

// fields is a JSON object.
type fields = map[string]any

func (r resource[T]) get(ctx context.Context, name string) (*T, error) {
	found, err := r.Get(ctx, name, meta.GetOptions{})
	if err != nil {
		return nil, err
	}
	object := new(T)
	return object, runtime.DefaultUnstructuredConverter.FromUnstructured(found.Object, object)
}

func (r resource[T]) create(ctx context.Context, object *T) error {
	converted, err := runtime.DefaultUnstructuredConverter.ToUnstructured(object)
	if err == nil {
		_, err = r.Create(ctx, &unstructured.Unstructured{Object: converted}, meta.CreateOptions{})
	}
	return err
}

// patch sends a merge patch (RFC 7386). With metadata.resourceVersion, it fails unless the object has that version.
func (r resource[T]) patch(ctx context.Context, name string, patch fields) error {
	encoded, err := json.Marshal(patch)
	if err == nil {
		_, err = r.Patch(ctx, name, types.MergePatchType, encoded, meta.PatchOptions{})
	}
	return err
}

// patchIfUnchanged changes one top-level field of an object, unless the object has changed since it was read.
func (r resource[T]) patchIfUnchanged(ctx context.Context, read meta.Object, field string, value any) error {
	return r.patch(ctx, read.GetName(), fields{
		"metadata": fields{"resourceVersion": read.GetResourceVersion()},
		field:      value,
	})
}

// manifestOf returns an object without the fields that the API server has added.
func manifestOf(object *unstructured.Unstructured) *unstructured.Unstructured {
	manifest := object.DeepCopy()
	delete(manifest.Object, "status")
	delete(manifest.Object, "metadata")
	manifest.SetName(object.GetName())
	manifest.SetLabels(object.GetLabels())
	manifest.SetAnnotations(object.GetAnnotations())
	manifest.SetOwnerReferences(object.GetOwnerReferences())
	return manifest
}

// recreate creates an object that was deleted. caller must differ between the processes that may do so at once: each
// then fails rather than overwrite another's values.
//
// It uses a server-side apply, because a Role can limit that kind of creation to names. Afterwards it returns the
// fields to their former managers. Otherwise the next Helm command that changes one would fail with a conflict.
func recreate(
	ctx context.Context, api dynamic.ResourceInterface, former *unstructured.Unstructured, caller string,
) error {
	_, err := api.Apply(ctx, former.GetName(), manifestOf(former), meta.ApplyOptions{FieldManager: caller})
	if err != nil {
		return err
	}
	managers := fields{"metadata": fields{"managedFields": former.GetManagedFields()}}
	return resource[any]{api}.patch(ctx, former.GetName(), managers)
}

func ignoreNotFound(err error) error {
	if apierrors.IsNotFound(err) {
		return nil
	}
	return err
}
