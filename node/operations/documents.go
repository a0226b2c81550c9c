package operations

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/rollout"
	"github.com/cairndb/cairn/node/sysrecords"
)

// SetConfig stores a new version of a document, unless the latest version has the same text and schema.
func (m *Manager) SetConfig(
	ctx context.Context, req *clusterpb.SetConfigRequest,
) (resp *clusterpb.SetConfigResponse, err error) {
	if err := rollout.CheckDocumentName(req.Name); err != nil {
		return nil, malformed(err)
	}
	if len(req.Author)+len(req.Comment) > maxCommentBytes {
		return nil, malformed(fmt.Errorf("author and comment exceed %d bytes", maxCommentBytes))
	}
	err = m.ledger.transact(ctx, func(r *records, t *sysrecords.Txn) (bool, error) {
		s := r.rolloutState()
		doc := &metapb.Document{Name: req.Name}
		proto.Merge(doc, s.Document(req.Name))
		if doc.Latest == 0 && len(s.Documents) >= rollout.MaxDocuments {
			return false, refuse(fmt.Sprintf("the cluster has %d documents, which is the limit", len(s.Documents)),
				"delete one with cairn config rm")
		}
		latest, err := sysrecords.DocumentVersion(ctx, m.cfg.Cluster, doc.Name, doc.Latest)
		if err != nil {
			return false, err
		}
		isNew := doc.Latest == 0
		if isNew {
			doc.Latest, err = m.lastDeletedVersion(ctx, doc.Name)
			if err != nil {
				return false, err
			}
		}
		v := &metapb.DocumentVersion{
			Version:           doc.Latest + 1,
			Text:              req.Text,
			Schema:            latest.Schema,
			Author:            req.Author,
			Comment:           req.Comment,
			CreatedUnixMicros: m.cfg.UnixMicros(),
		}
		if req.Schema != nil {
			v.Schema = *req.Schema
		}
		parsed, err := parse(doc.Name, v, s.Members())
		if err != nil {
			return false, err
		}
		resp = &clusterpb.SetConfigResponse{
			Document:  doc,
			Unchanged: !isNew && v.Text == latest.Text && v.Schema == latest.Schema,
		}
		if unused := parsed.Unused(s.Members()); len(unused) > 0 {
			resp.Warnings = append(resp.Warnings, "no node matches the overlays "+strings.Join(unused, ", "))
		}
		if resp.Unchanged {
			return false, nil
		}
		doc.Latest++
		assert.Debug(v.Version == doc.Latest && v.Version > doc.Stable,
			"a new version of a document is not its latest one")
		r.requireUnchanged(t)
		t.PutMessage(sysrecords.DocumentKey(doc.Name), doc)
		t.PutMessage(sysrecords.DocumentVersionKey(doc.Name, v.Version), v)
		return !req.DryRun, m.pruneVersions(ctx, s, doc, t)
	})
	return resp, err
}

// lastDeletedVersion returns the last version of a deleted document with this name, so that version numbers are not
// reused.
func (m *Manager) lastDeletedVersion(ctx context.Context, name string) (uint64, error) {
	kv, err := sysrecords.Get(ctx, m.cfg.Cluster, sysrecords.DeletedDocumentCounterKey(name))
	if err != nil {
		return 0, err
	}
	return sysrecords.Counter(kv, 1 /* first */)
}

// DeleteConfig deletes a document with all its versions. It needs force if any version has been rolled out.
func (m *Manager) DeleteConfig(ctx context.Context, name string, force bool) error {
	if _, err := m.ledger.document(ctx, name); err != nil {
		return err
	}
	return m.ledger.transact(ctx, func(r *records, t *sysrecords.Txn) (bool, error) {
		s := r.rolloutState()
		doc := s.Document(name)
		switch {
		case doc == nil:
			return false, nil
		case slices.ContainsFunc(s.Rollouts(), func(op *metapb.Operation) bool { return op.Rollout.Document == name }):
			return false, refuse(name+" is being rolled out", "wait for the rollout, or cancel it: see cairn op ls")
		case doc.Stable != 0 && !force:
			return false, refuse(fmt.Sprintf("nodes have %s v%d, and would lose these settings when they restart",
				name, doc.Stable), "add --force if nothing uses it any more")
		}
		r.requireUnchanged(t)
		t.Delete(sysrecords.DocumentKey(name))
		t.PutCounter(sysrecords.DeletedDocumentCounterKey(name), doc.Latest)
		versions, err := sysrecords.DocumentVersions(ctx, m.cfg.Cluster, name)
		for _, v := range versions {
			t.Delete(sysrecords.DocumentVersionKey(name, v))
		}
		return true, err
	})
}

// parse parses a version, and checks it against its schema for the given nodes.
func parse(name string, v *metapb.DocumentVersion, nodes []*metapb.NodeRecord) (*rollout.Document, error) {
	d, err := rollout.ParseDocument(v.Text)
	if err == nil {
		err = d.Validate(v.Schema, nodes)
	}
	if err != nil {
		return nil, malformed(fmt.Errorf("%s: %w", name, err))
	}
	return d, nil
}

func malformed(err error) error {
	return &base.Refused{For: base.RefusedMalformed, Reason: err.Error()}
}

// pruneVersions deletes the versions beyond the history limit, except for the stable version, its predecessor, and a
// version that is being rolled out.
func (m *Manager) pruneVersions(ctx context.Context, s *rollout.State, doc *metapb.Document, t *sysrecords.Txn) error {
	versions, err := sysrecords.DocumentVersions(ctx, m.cfg.Cluster, doc.Name)
	for _, v := range versions {
		rollsOut := func(op *metapb.Operation) bool { return op.Rollout.Document == doc.Name && op.Rollout.To == v }
		if v+rollout.VersionsKept <= doc.Latest && v != doc.Stable && v != doc.Previous &&
			!slices.ContainsFunc(s.Rollouts(), rollsOut) {
			assert.Debug(v < doc.Latest, "the latest version of a document is pruned")
			t.Delete(sysrecords.DocumentVersionKey(doc.Name, v))
		}
	}
	return err
}

// GetConfig returns a document, and one of its versions.
func (m *Manager) GetConfig(
	ctx context.Context, req *clusterpb.GetConfigRequest,
) (*clusterpb.GetConfigResponse, error) {
	doc, err := m.ledger.document(ctx, req.Name)
	if err != nil {
		return nil, err
	}
	version := req.Version
	if version == 0 {
		version = doc.Latest
	}
	v, err := sysrecords.DocumentVersion(ctx, m.cfg.Cluster, doc.Name, version)
	return &clusterpb.GetConfigResponse{Document: doc, Version: v}, err
}

// ListConfigs returns all documents, or one with its history.
func (m *Manager) ListConfigs(
	ctx context.Context, req *clusterpb.ListConfigsRequest,
) (*clusterpb.ListConfigsResponse, error) {
	if req.Name == "" {
		all, err := sysrecords.Documents(ctx, m.cfg.Cluster)
		return &clusterpb.ListConfigsResponse{Documents: all}, err
	}
	doc, err := m.ledger.document(ctx, req.Name)
	if err != nil {
		return nil, err
	}
	resp := &clusterpb.ListConfigsResponse{Documents: []*metapb.Document{doc}}
	sys := &sysrecords.Snapshot{Reader: m.cfg.Cluster}
	versions, err := sysrecords.DocumentVersions(ctx, sys, doc.Name)
	// Read the versions one by one, because together they may have 50 MiB.
	for _, version := range versions {
		v, err := sysrecords.DocumentVersion(ctx, sys, doc.Name, version)
		if err != nil {
			return nil, err
		}
		v.Text, v.Schema = "", ""
		resp.Versions = append(resp.Versions, v)
	}
	return resp, err
}

func (l *ledger) document(ctx context.Context, name string) (*metapb.Document, error) {
	kv, err := sysrecords.Get(ctx, l.cfg.Cluster, sysrecords.DocumentKey(name))
	if err != nil {
		return nil, err
	}
	if kv.ModRevision == 0 {
		return nil, &base.Refused{
			For:     base.RefusedUnknown,
			Reason:  fmt.Sprintf("there is no document %q", name),
			Instead: "list the documents with cairn config ls",
		}
	}
	doc := &metapb.Document{}
	return doc, sysrecords.Decode(kv, doc)
}

// withDocument returns a copy of a requested rollout with two fields filled in: the features that the new version
// switches on, and the nodes that the rollout skips because their settings do not change. Nodes may have joined since
// the version was stored, so it checks the schema again.
func (d *rolloutDriver) withDocument(
	ctx context.Context, request *metapb.Rollout, s *rollout.State,
) (*metapb.Rollout, error) {
	doc, err := d.ledger.document(ctx, request.Document)
	if err != nil {
		return nil, err
	}
	next, err := sysrecords.DocumentVersion(ctx, d.cfg.Cluster, doc.Name, request.To)
	if err != nil {
		return nil, err
	}
	if request.Reason != "" {
		// This rollout reverts an expired version. It must run even if a newer node violates the old schema.
		next.Schema = ""
	}
	to, err := parse(doc.Name, next, s.Members())
	if err != nil {
		return nil, err
	}
	stable, err := sysrecords.DocumentVersion(ctx, d.cfg.Cluster, doc.Name, doc.Stable)
	if err != nil {
		return nil, err
	}
	from, err := rollout.ParseDocument(stable.Text)
	if err != nil {
		return nil, err
	}
	r := proto.CloneOf(request)
	r.Features, r.Exempt = to.Features, nil
	for _, n := range s.Members() {
		if to.SameFor(from, n) {
			r.Exempt = append(r.Exempt, n.NodeId)
		}
	}
	// If no settings change at all, all nodes apply the document again, which undoes manual changes.
	if len(r.Exempt) == len(s.Members()) {
		r.Exempt = nil
	}
	return r, nil
}
