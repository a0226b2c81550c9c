package maintenance

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/node/sysrecords"
)

func TestSnapshotOfOneStoreListsKeyspacesWithoutReplica(t *testing.T) {
	const active = metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE
	eng := openStore(t, stoppedStore(t))
	b := eng.NewBatch()
	for _, rec := range []*metapb.KeyspaceRecord{
		{Name: "held", KeyspaceId: uint64(sharded), State: active},
		{Name: "elsewhere", KeyspaceId: 108, State: active},
		{Name: "dropped", KeyspaceId: 109, State: metapb.KeyspaceState_KEYSPACE_STATE_DROPPING},
		{Name: "group", KeyspaceId: uint64(base.KeyspaceID(110).AsManaged()), State: active},
	} {
		raw, err := proto.Marshal(rec)
		must(t, err)
		must(t, b.Set(keys.Data(nil, base.KeyspaceSys, sysrecords.KeyspaceKey(rec.Name), 9),
			eval.AppendRecord(nil, &eval.Record{Create: 9, Mod: 9, Version: 1, Value: raw})))
	}
	must(t, b.CommitNoSync())
	var file bytes.Buffer
	must(t, SaveLocal(t.Context(), eng, nil, &kvpb.Beginning{OnlyNode: 1}, &file))
	path, dir := filepath.Join(t.TempDir(), "n1.snap"), filepath.Join(t.TempDir(), "store")
	must(t, os.WriteFile(path, file.Bytes(), 0o600))
	restored, err := Restore(RestoreConfig{File: path, Dir: dir})
	must(t, err)
	var got []string
	for _, k := range restored.File.Keyspaces {
		got = append(got, fmt.Sprint(k.Name, " ", len(k.Replicas)))
	}
	if want := []string{"default 0", "held 1", "elsewhere 0"}; !slices.Equal(got, want) {
		t.Fatalf("keyspaces with their numbers of replicas: got %q, want %q", got, want)
	}
	if got := describe(t, openStore(t, dir), base.FirstFreeID+1); !strings.HasPrefix(got, "ks108 ") ||
		strings.Count(got, "\n") != 1 {
		t.Errorf("got\n%s\nwant the empty keyspace ks108", got)
	}
}

func TestSnapshotOfOneStoreHoldsLeasesWithManySpans(t *testing.T) {
	const leases = 1000
	eng := openStore(t, stoppedStore(t))
	b := eng.NewBatch()
	must(t, b.Delete(keys.RaftReplicaID(base.RangeSys))) // without sys, the keyspace needs no record
	spans := slices.Repeat([]*kvpb.LeaseSpan{
		{Start: bytes.Repeat([]byte("a"), 50), End: bytes.Repeat([]byte("b"), 50)},
	}, 64)
	for id := int64(1); id <= leases; id++ {
		raw, err := proto.Marshal(&kvpb.LeaseRecord{Id: id, Ttl: 10, GrantedRevision: id, Spans: spans})
		must(t, err)
		must(t, b.Set(keys.RangeLease(100, id), raw))
	}
	must(t, b.CommitNoSync())
	var file bytes.Buffer
	must(t, SaveLocal(t.Context(), eng, nil, &kvpb.Beginning{OnlyNode: 1}, &file))
	contents, err := inspect(&file)
	must(t, err)
	if got := contents.Keyspaces[1].Leases; got != leases {
		t.Errorf("got %d leases, want %d", got, leases)
	}
}
