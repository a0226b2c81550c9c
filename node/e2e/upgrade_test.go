package e2e

import (
	"errors"
	"maps"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/node/maintenance"
	"github.com/cairndb/cairn/node/store"
)

// The store looks like one that the oldest supported release has opened, in an upgrade that was never finalized.
func TestRefusedStoreKeepsItsData(t *testing.T) {
	addr, oldest := freeAddrs(t, 1)[0], base.VersionOldestStore
	p := newProc(t, addr, addr)
	eng, err := engine.OpenPebble(engine.PebbleConfig{Dir: p.store})
	mustDo(t, err)
	tooOld := base.Version{Major: oldest.Major, Minor: oldest.Minor - 1}
	id := &metapb.StoreIdentity{ClusterId: 7, NodeId: 2, ClusterVersion: tooOld.String()}
	mustDo(t, errors.Join(store.WriteIdentity(eng, id), eng.Close()))
	pairs := readStore(t, p.store)
	p.start()
	advice := "run release " + oldest.String() + " on all nodes, then cairn upgrade finalize"
	if code := p.wait(time.Minute); code != 10 || !strings.Contains(p.log.String(), advice) {
		t.Errorf("got exit code %d and the log\n%s\nwant 10 and %q", code, p.log.String(), advice)
	}
	if after := readStore(t, p.store); len(after) == 0 || !maps.Equal(after, pairs) {
		t.Errorf("the store has changed: got %q, want %q", after, pairs)
	}
}

// readStore returns all keys and values in the engine of a stopped node.
func readStore(t *testing.T, dir string) map[string]string {
	eng, _, err := maintenance.OpenStopped(dir, true /* readOnly */, nil /* log */)
	mustDo(t, err)
	defer eng.Close()
	pairs := map[string]string{}
	it, err := eng.NewIter(engine.IterOptions{Lower: []byte{0}, Upper: []byte{0xff}})
	mustDo(t, err)
	for ok := it.First(); ok; ok = it.Next() {
		value, err := it.Value()
		mustDo(t, err)
		pairs[string(it.Key())] = string(value)
	}
	mustDo(t, errors.Join(it.Error(), it.Close()))
	return pairs
}

// An old release must never find newer formats in a store without a cluster version. So a node records a version
// before it starts its replicas, even if no leader is there to tell it one.
func TestStoreRecordsVersionWithoutLeader(t *testing.T) {
	c := startCluster(t, 3)
	c.waitReplicated(3)
	for _, p := range c.procs {
		p.kill()
	}
	p := c.procs[0]
	takeVersion := func() (version string) {
		eng, id, err := maintenance.OpenStopped(p.store, false, nil)
		mustDo(t, err)
		version, id.ClusterVersion = id.ClusterVersion, ""
		mustDo(t, errors.Join(store.WriteIdentity(eng, id), eng.Close()))
		return version
	}
	takeVersion()
	p.start()
	c.eventually(time.Minute, func() error { // this succeeds once the replicas run
		_, err := run(time.Minute, "snapshot", "save", filepath.Join(t.TempDir(), "local"), "--local", "--host", p.addr)
		return err
	})
	p.kill()
	if got, want := takeVersion(), base.VersionOldest.String(); got != want {
		t.Errorf("got the cluster version %q, want %q", got, want)
	}
}
