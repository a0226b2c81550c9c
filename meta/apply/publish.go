package apply

import (
	"bytes"
	"fmt"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
)

// publish stores a descriptor in the range index, unless the index has a newer one. The index consists of ordinary
// data: an encoded descriptor under each route.IndexKey. Because of the generation check, updates may arrive in any
// order, and may be repeated until acknowledged.
func (p *pass) publish(c *kvpb.PublishDescriptor, cmd *kvpb.Command) (cmdResult, error) {
	d := c.GetDescriptor_()
	if err := desc.Validate(d); err != nil {
		return refused(fmt.Errorf("publish descriptor: %w", err))
	}
	keyspace := base.KeyspaceID(p.desc.KeyspaceId)
	if index, ok := route.IndexKeyspace(base.KeyspaceID(d.KeyspaceId)); !ok || index != keyspace {
		return refused(fmt.Errorf("ranges of %s are not indexed in %s", base.KeyspaceID(d.KeyspaceId), keyspace))
	}
	if !bytes.Equal(c.GetKey(), route.DescriptorKey(d)) {
		return refused(fmt.Errorf("wrong index key %x for %s", c.GetKey(), desc.Format(d)))
	}
	if !desc.Contains(p.desc, keyspace, c.Key) {
		return refused(p.movedError())
	}
	env := p.env(cmd, false /* wantResponse */)
	rec, ok, err := p.data.Newest(&env, c.Key)
	if err != nil {
		return cmdResult{}, err
	}
	if ok {
		current, err := desc.Decode(rec.Value)
		if err != nil {
			return cmdResult{}, &base.Corruption{Where: fmt.Sprintf("%s: index entry %x", p.id, c.Key), Cause: err}
		}
		if current.Generation >= d.Generation {
			return cmdResult{response: &kvpb.PublishDescriptorResponse{Current: current}}, nil
		}
	}
	if newer, err := p.supersedingEntry(&env, d); err != nil || newer != nil {
		return cmdResult{response: &kvpb.PublishDescriptorResponse{Current: newer}}, err
	}
	raw, err := desc.Encode(d)
	if err != nil {
		return cmdResult{}, err
	}
	if _, err := p.data.Put(&env, c.Key, raw); err != nil {
		return cmdResult{}, err
	}
	p.counters = env.Counters
	p.out.IndexChanges = append(p.out.IndexChanges, IndexChange{Key: c.Key, Descriptor: d})
	return cmdResult{response: &kvpb.PublishDescriptorResponse{Stored: true, Current: d}}, nil
}

// publishAll publishes descriptors up to the first one that is refused, usually because it belongs to the next range of
// the index.
func (p *pass) publishAll(c *kvpb.PublishDescriptors, cmd *kvpb.Command) (cmdResult, error) {
	resp := &kvpb.PublishDescriptorsResponse{}
	for _, d := range c.GetDescriptors() {
		r, err := p.publish(&kvpb.PublishDescriptor{Key: route.DescriptorKey(d), Descriptor_: d}, cmd)
		if err != nil || r.refusal != nil && resp.Handled == 0 {
			return r, err
		}
		if r.refusal != nil {
			break
		}
		resp.Handled++
	}
	return cmdResult{response: resp}, nil
}

// supersedingEntry returns the next index entry if its range overlaps d and is newer. Then d is an outdated descriptor
// of a range that has been subsumed. It returns nil if there is no such entry, or if the next entry is in another range
// of the index.
func (p *pass) supersedingEntry(env *eval.Env, d *metapb.RangeDescriptor) (*metapb.RangeDescriptor, error) {
	if len(d.End) == 0 {
		return nil, nil
	}
	indexKeyspace, ks := base.KeyspaceID(p.desc.KeyspaceId), base.KeyspaceID(d.KeyspaceId)
	from, _ := route.IndexSpan(ks, d.End)
	if !desc.Contains(p.desc, indexKeyspace, from) {
		return nil, nil
	}
	last := append(route.IndexKey(ks, nil), 0)
	if len(p.desc.End) > 0 && bytes.Compare(p.desc.End, last) < 0 {
		last = p.desc.End
	}
	rec, ok, err := p.data.First(env, from, last)
	if err != nil || !ok {
		return nil, err
	}
	next, err := desc.Decode(rec.Value)
	if err != nil {
		return nil, &base.Corruption{Where: fmt.Sprintf("%s: index entry after %x", p.id, from), Cause: err}
	}
	if desc.Overlap(next, d) && next.Generation > d.Generation {
		return next, nil
	}
	return nil, nil
}

// unpublish deletes an index entry that is older than the given generation, because its range has been subsumed.
func (p *pass) unpublish(c *kvpb.UnpublishDescriptor, cmd *kvpb.Command) (cmdResult, error) {
	keyspace := base.KeyspaceID(p.desc.KeyspaceId)
	if keyspace != base.KeyspaceMeta && keyspace != base.KeyspaceRoot {
		return refused(fmt.Errorf("%s is not an index keyspace", keyspace))
	}
	if !desc.Contains(p.desc, keyspace, c.GetKey()) {
		return refused(p.movedError())
	}
	env := p.env(cmd, false /* wantResponse */)
	rec, ok, err := p.data.Newest(&env, c.Key)
	if err != nil || !ok {
		return cmdResult{response: &kvpb.UnpublishDescriptorResponse{}}, err
	}
	current, err := desc.Decode(rec.Value)
	if err != nil {
		return cmdResult{}, &base.Corruption{Where: fmt.Sprintf("%s: index entry %x", p.id, c.Key), Cause: err}
	}
	if current.Generation >= c.Generation {
		return cmdResult{response: &kvpb.UnpublishDescriptorResponse{}}, nil
	}
	if err := p.data.Delete(&env, c.Key); err != nil {
		return cmdResult{}, err
	}
	p.counters = env.Counters
	p.out.IndexChanges = append(p.out.IndexChanges, IndexChange{Key: c.Key})
	return cmdResult{response: &kvpb.UnpublishDescriptorResponse{Deleted: true}}, nil
}
