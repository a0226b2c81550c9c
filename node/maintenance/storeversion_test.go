package maintenance

import (
	"errors"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
)

func TestCheckStoreVersion(t *testing.T) {
	const sys = base.KeyspaceSys
	version := string(sysrecords.ClusterVersionKey())
	oldest := base.VersionOldestStore
	tooOld := base.Version{Major: oldest.Major, Minor: oldest.Minor - 1}.String()
	for name, test := range map[string]struct {
		storedVersion string
		replicaOf     base.KeyspaceID
		records       map[string]string
		want          error
	}{
		"finalized":                       {storedVersion: oldest.String(), replicaOf: sharded},
		"just founded or restored":        {replicaOf: sys},
		"just joined":                     {},
		"not finalized, without sys":      {storedVersion: tooOld, replicaOf: sharded, want: ErrStoreTooOld},
		"not finalized, without replicas": {storedVersion: tooOld, want: ErrStoreTooOld},
		"not finalized": {
			storedVersion: tooOld,
			replicaOf:     sys,
			records:       map[string]string{version: tooOld},
			want:          ErrStoreTooOld,
		},
		"finalized only in sys": {
			storedVersion: tooOld,
			replicaOf:     sys,
			records:       map[string]string{version: oldest.String()},
		},
	} {
		t.Run(name, func(t *testing.T) {
			eng, err := engine.OpenPebble(engine.PebbleConfig{Dir: t.TempDir()})
			must(t, err)
			defer eng.Close()
			b := eng.NewBatch()
			for key, value := range test.records {
				record := eval.AppendRecord(nil, &eval.Record{Create: 9, Mod: 9, Version: 1, Value: []byte(value)})
				must(t, b.Set(keys.Data(nil, sys, []byte(key), 9), record))
			}
			must(t, b.CommitNoSync())
			var ranges []store.NewRange
			if test.replicaOf != 0 {
				ranges = append(ranges, store.NewRange{
					Descriptor: store.FirstDescriptor(100, test.replicaOf, 1),
					Counters:   eval.Counters{Revision: 20, Compacted: -1},
				})
			}
			id := &metapb.StoreIdentity{ClusterId: 7, NodeId: 1, ClusterVersion: test.storedVersion}
			must(t, store.BootstrapRanges(eng, id, nil /* nodes */, ranges))
			if err := CheckStoreVersion(eng); !errors.Is(err, test.want) {
				t.Errorf("got %v, want %v", err, test.want)
			}
		})
	}
}
