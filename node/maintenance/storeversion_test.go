package maintenance

import (
	"cmp"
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
	node, version := string(sysrecords.NodeKey(1)), string(sysrecords.ClusterVersionKey())
	for name, test := range map[string]struct {
		storedVersion string
		peerRelease   string
		replicaOf     base.KeyspaceID
		records       map[string]string
		want          error
	}{
		"finalized":                  {storedVersion: "0.3", replicaOf: sharded},
		"just founded or restored":   {replicaOf: sys},
		"just joined":                {peerRelease: "0.3.0"},
		"version only in sys":        {replicaOf: sys, records: map[string]string{node: "", version: "0.3"}},
		"not finalized":              {replicaOf: sys, records: map[string]string{node: ""}, want: ErrStoreTooOld},
		"not finalized, without sys": {replicaOf: sharded, want: ErrStoreTooOld},
		"empty, among nodes of 0.1":  {peerRelease: "0.1.0", want: ErrStoreTooOld},

		"at 0.2, without sys":      {storedVersion: "0.2", replicaOf: sharded, want: ErrStoreTooOld},
		"at 0.2, without replicas": {storedVersion: "0.2", peerRelease: "0.3.0", want: ErrStoreTooOld},
		"at 0.2": {
			storedVersion: "0.2",
			replicaOf:     sys,
			records:       map[string]string{node: "", version: "0.2"},
			want:          ErrStoreTooOld,
		},
		"at 0.2, but sys is finalized": {
			storedVersion: "0.2",
			replicaOf:     sys,
			records:       map[string]string{node: "", version: "0.3"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			eng, err := engine.OpenPebble(engine.PebbleConfig{Dir: dir})
			must(t, err)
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
			peer := &metapb.NodeRecord{NodeId: 2, Version: test.peerRelease, State: metapb.NodeState_NODE_STATE_ACTIVE}
			must(t, store.BootstrapRanges(eng, id, []*metapb.NodeRecord{peer}, ranges))
			versionErr := CheckStoreVersion(eng)
			must(t, eng.Close())
			if err := cmp.Or(CheckStoreFormat(dir), versionErr); !errors.Is(err, test.want) {
				t.Errorf("got %v, want %v", err, test.want)
			}
		})
	}
}
