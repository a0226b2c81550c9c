package store

import (
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
)

// Exported leases omit their spans. Otherwise a page would not fit into a message, or into a block of the backup file.
func TestExportOmitsSpansOfLeases(t *testing.T) {
	eng, err := engine.OpenPebble(engine.PebbleConfig{Dir: t.TempDir()})
	must(t, err)
	defer eng.Close()
	d := FirstDescriptor(100, 107, 1)
	want := &kvpb.LeaseRecord{Id: 1, Ttl: 10, GrantedRevision: 3, Ending: true}
	stored := proto.Clone(want).(*kvpb.LeaseRecord)
	stored.Spans = []*kvpb.LeaseSpan{{Start: []byte("x")}}
	raw, err := proto.Marshal(stored)
	must(t, err)
	b := eng.NewBatch()
	defer b.Close()
	must(t, apply.Bootstrap(b, d))
	must(t, b.Set(keys.RangeLease(100, 1), raw))
	must(t, b.CommitNoSync())
	snap := eng.NewSnapshot()
	defer snap.Close()
	resp, err := export(snap, 100, &kvpb.ExportRequest{Leases: true, Revision: 1, Generation: d.Generation}, nil)
	must(t, err)
	if len(resp.Leases) != 1 || !proto.Equal(resp.Leases[0], want) {
		t.Errorf("got %v, want %v", resp.Leases, want)
	}
}
