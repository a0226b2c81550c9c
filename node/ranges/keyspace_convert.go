package ranges

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
)

// Convert takes a single keyspace to another stage of its conversion to a sharded one. It returns when the index shows
// the new stage, and is idempotent.
func (m *Keyspaces) Convert(ctx context.Context, name string, to metapb.Conversion) error {
	ks, err := m.Find(ctx, name)
	if err != nil {
		return err
	}
	resp, err := m.cfg.Cluster.Write(ctx, ks, nil, &kvpb.Command{
		Body: &kvpb.Command_Convert{Convert: &kvpb.Convert{To: to}},
	})
	if err != nil {
		return err
	}
	d := resp.(*kvpb.ConvertResponse).Descriptor_
	if _, err := desc.Convert(d, to); err != nil {
		return &base.Refused{For: base.RefusedState, Reason: "cannot convert the keyspace: " + err.Error()}
	}
	m.cfg.Logger.Info("keyspace converted", "name", name, "stage", to)
	key := route.DescriptorKey(d)
	_, err = m.cfg.Cluster.Write(ctx, base.KeyspaceMeta, key, &kvpb.Command{Body: &kvpb.Command_PublishDescriptor{
		PublishDescriptor: &kvpb.PublishDescriptor{Key: key, Descriptor_: d},
	}})
	return err
}

// Conversions returns the conversion stage of each keyspace whose conversion has started, by name. It looks up
// `default` and the given keyspaces in the index.
func (m *Keyspaces) Conversions(
	ctx context.Context, created []*metapb.KeyspaceRecord,
) (map[string]metapb.Conversion, error) {
	stages := make(map[string]metapb.Conversion)
	first := &metapb.KeyspaceRecord{
		KeyspaceId: uint64(base.KeyspaceDefault),
		Name:       base.KeyspaceDefault.String(),
		Single:     true,
	}
	for _, rec := range append([]*metapb.KeyspaceRecord{first}, created...) {
		if !rec.Single {
			continue
		}
		start, end := route.IndexSpan(base.KeyspaceID(rec.KeyspaceId), nil)
		resp, err := m.cfg.Cluster.Range(ctx, base.KeyspaceMeta, &pb.RangeRequest{Key: start, RangeEnd: end, Limit: 1})
		if err != nil {
			return nil, err
		}
		for _, kv := range resp.Kvs {
			d, err := desc.Decode(kv.Value)
			if err != nil {
				return nil, &base.Corruption{Where: "index entry", Cause: err}
			}
			if desc.Converted(d) {
				stages[rec.Name] = d.Conversion
			}
		}
	}
	return stages, nil
}
