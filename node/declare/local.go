package declare

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/meta/rollout"
	"github.com/cairndb/cairn/shard"
)

// This file calls the storage of this node. Secrets are resolved here, and leave the node only towards that storage.

// ReviewLocally implements clusterpb.DeclarationsPeerServer.
func (s *Service) ReviewLocally(
	ctx context.Context, local *clusterpb.ReviewLocallyRequest,
) (*clusterpb.ReviewLocallyResponse, error) {
	req := cmp.Or(local.Request, &clusterpb.ReviewDeclarationRequest{})
	storage, err := s.cfg.Storage(req.Group)
	if err != nil {
		return nil, err
	}
	if err := s.cfg.Sync(ctx, req.Group); err != nil { // the node may just have joined
		return nil, err
	}
	p := shard.Proposal{Exists: req.Exists, Objects: s.objects(req.Group, req.Objects)}
	var review shard.Review
	var secrets, previousSecrets rollout.Secrets
	p.Previous, previousSecrets, _ = s.resolve(req.Group, req.PreviousSettings) // the new settings may repair them
	p.Settings, secrets, err = s.resolve(req.Group, req.Settings)
	if document := s.cfg.Document(req.Group); document != req.Group && req.Settings != req.PreviousSettings {
		err = fmt.Errorf("the group takes its settings from the document %s: use cairn config set", document)
	}
	switch {
	case err != nil:
		review.Problems = []shard.Remark{{Path: []string{"settings"}, Text: err.Error()}}
	case storage != nil:
		review, err = storage.Review(ctx, p)
		secrets = slices.Concat(secrets, previousSecrets, slices.Collect(maps.Values(p.Objects.Secrets)))
		if err != nil {
			return nil, errors.New(secrets.Hide(err.Error()))
		}
		hide(secrets, review.Problems, review.Costs, review.Uniform)
	case len(req.Objects) > 0:
		review.Problems = []shard.Remark{{Path: []string{"objects"}, Text: "the storage takes no objects"}}
	}
	return &clusterpb.ReviewLocallyResponse{Review: agentwire.EncodeReview(review)}, nil
}

// DeclareLocally implements clusterpb.DeclarationsPeerServer.
func (s *Service) DeclareLocally(
	ctx context.Context, local *clusterpb.DeclareLocallyRequest,
) (*clusterpb.DeclareLocallyResponse, error) {
	req := cmp.Or(local.Request, &clusterpb.DeclareObjectsRequest{})
	if req.CheckSecrets || len(rollout.SecretNames(req.Objects)) > 0 { // the node may have missed a change
		if err := s.cfg.Sync(ctx, req.Group); err != nil {
			return nil, err
		}
	}
	if req.CheckSecrets {
		return &clusterpb.DeclareLocallyResponse{}, s.cfg.ApplySecrets(ctx, req.Group)
	}
	storage, err := s.cfg.Storage(req.Group)
	if storage == nil {
		return &clusterpb.DeclareLocallyResponse{}, err
	}
	o := s.objects(req.Group, req.Objects)
	o.DryRun, o.DeleteAllOf = req.DryRun, req.DeleteAllOf
	secrets := rollout.Secrets(slices.Collect(maps.Values(o.Secrets)))
	// Only the caller limits the time, because the storage may copy a large template of a database.
	result, err := storage.Declare(ctx, shard.ID(req.Shard), o)
	if err != nil {
		return nil, errors.New(secrets.Hide(err.Error()))
	}
	hide(secrets, result.Problems)
	resp := &clusterpb.DeclareObjectsResponse{Result: agentwire.EncodeDeclared(result)}
	return &clusterpb.DeclareLocallyResponse{Response: resp}, nil
}

// resolve returns the settings that a document gives to a group on this node.
func (s *Service) resolve(group, text string) ([]byte, rollout.Secrets, error) {
	document, err := rollout.ParseDocument(text)
	if err != nil {
		return nil, nil, err
	}
	settings := document.Resolve(s.cfg.OwnRecord(), group)
	if hasSecretInKey(settings) { // a remark about that key would reveal the secret
		return nil, nil, errors.New("a key must not refer to a secret")
	}
	return settings.WithSecrets(func(name string) (string, error) { return s.cfg.Secret(group, name) })
}

func hasSecretInKey(settings map[string]any) bool {
	for key, value := range settings {
		if nested, _ := value.(map[string]any); len(rollout.SecretNames([]byte(key))) > 0 || hasSecretInKey(nested) {
			return true
		}
	}
	return false
}

// objects adds the group's secrets to a specification. The storage reports a missing one, because it knows the place.
func (s *Service) objects(group string, spec []byte) shard.Objects {
	o := shard.Objects{Spec: spec, Secrets: s.cfg.Secrets(group)}
	for _, name := range rollout.SecretNames(spec) {
		if value, err := s.cfg.Secret(group, name); err == nil {
			o.Secrets[name] = value
		}
	}
	return o
}

func hide(secrets rollout.Secrets, lists ...[]shard.Remark) {
	for _, remarks := range lists {
		for i := range remarks {
			remarks[i].Text = secrets.Hide(remarks[i].Text)
		}
	}
}
