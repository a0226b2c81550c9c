package provision

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/provision/declaration"
)

// Export returns the declaration that the cluster matches now. Only a shard with a leader can report its objects.
func (p *Provisioner) Export(ctx context.Context, withObjects bool) (*declaration.File, error) {
	policy, err := p.cluster.GetPolicy(ctx, &clusterpb.GetPolicyRequest{})
	if err != nil {
		return nil, err
	}
	file := &declaration.File{Policy: declaration.PolicyOf(policy.Stored)}
	groups, err := fetchGroups(ctx, p.cluster)
	if err != nil {
		return nil, err
	}
	for _, name := range slices.Sorted(maps.Keys(groups)) {
		g, err := describeGroup(ctx, p.cluster, name, groups[name])
		if err != nil {
			return nil, err
		}
		policy, err := p.cluster.GetPolicy(ctx, &clusterpb.GetPolicyRequest{Keyspace: name})
		if err != nil {
			return nil, err
		}
		g.Policy = declaration.PolicyOf(policy.Stored)
		document, err := stableDocument(ctx, p.cluster, name)
		if err != nil {
			return nil, err
		}
		g.Settings, err = declaration.ParseSettings(document)
		if err == nil && withObjects && g.Follow == "" && g.Storage != "none" {
			g.Objects, err = p.exportObjects(ctx, name)
		}
		if err != nil {
			return nil, err
		}
		file.Groups = append(file.Groups, g)
	}
	return file, nil
}

// exportObjects returns the objects of a group, or nil if it has none, or if its shards have different ones.
func (p *Provisioner) exportObjects(ctx context.Context, group string) (objects []byte, _ error) {
	shards, err := listShardIDs(ctx, p.cluster, group)
	if err != nil {
		return nil, err
	}
	for i, id := range shards {
		resp, err := p.declarations.DeclareObjects(ctx,
			&clusterpb.DeclareObjectsRequest{Group: group, Shard: id, DryRun: true})
		switch {
		case err != nil:
			return nil, fmt.Errorf("%s; or use --no-objects", status.Convert(err).Message())
		case resp.Result == nil:
			return nil, nil
		case i > 0 && !bytes.Equal(objects, resp.Result.Present):
			p.warnf("the objects of %s are left out, because its shards have different ones", group)
			return nil, nil
		}
		objects = resp.Result.Present
	}
	return objects, nil
}
