package membership

import (
	"bytes"
	"context"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/sysrecords"
)

// versionedRecord is a node record with the revision that wrote it.
type versionedRecord struct {
	record      *metapb.NodeRecord
	modRevision int64
}

// nodeTable is a read of the node records and the node counter. The counter is read first, and every change of ids or
// addresses writes it. So if the read missed such a change, the comparison of the counter fails on commit.
type nodeTable struct {
	last       uint64 // highest allocated id
	counterRev int64  // 0 if the counter was never written
	nodes      []versionedRecord
	version    base.Version // of the cluster
	versionRev int64

	versionRaised bool // version differs from the stored one
}

func readNodeTable(ctx context.Context, r sysrecords.Reader) (*nodeTable, error) {
	counter, err := sysrecords.Get(ctx, r, sysrecords.NodeCounterKey())
	if err != nil {
		return nil, err
	}
	last, err := sysrecords.Counter(counter, sysrecords.FounderID+1)
	if err != nil {
		return nil, err
	}
	start, end := sysrecords.NodeSpan()
	kvs, err := sysrecords.List(ctx, r, start, end)
	if err != nil {
		return nil, err
	}
	records, err := sysrecords.DecodeAll[metapb.NodeRecord](kvs)
	if err != nil {
		return nil, err
	}
	version, err := sysrecords.Get(ctx, r, sysrecords.ClusterVersionKey())
	if err != nil {
		return nil, err
	}
	t := &nodeTable{last: last, counterRev: counter.ModRevision, nodes: make([]versionedRecord, len(kvs)),
		version: base.ClusterVersion(string(version.Value)), versionRev: version.ModRevision}
	for i, rec := range records {
		t.nodes[i] = versionedRecord{record: rec, modRevision: kvs[i].ModRevision}
	}
	return t, nil
}

// raiseVersion sets the cluster version that the next commit stores, if the stored one is too low for a member that
// runs the given release. A new cluster gets the version of that release. A cluster that was upgraded after all its
// nodes had stopped gets base.VersionOldest: the table could be read, so a majority of `sys` can no longer go back.
func (t *nodeTable) raiseVersion(release string) {
	switch {
	case len(t.nodes) == 0 && t.versionRev == 0:
		version, err := base.ParseRelease(release)
		assert.Debug(err == nil, "Validate has accepted an invalid version")
		t.version, t.versionRaised = version, true
	case t.version.Less(base.VersionOldest):
		t.version, t.versionRaised = base.VersionOldest, true
	}
}

// nextID returns an id that was never allocated.
func (t *nodeTable) nextID() uint64 { return t.last + 1 }

func (t *nodeTable) byID(id uint64) *versionedRecord {
	for i := range t.nodes {
		if t.nodes[i].record.NodeId == id {
			return &t.nodes[i]
		}
	}
	return nil
}

func (t *nodeTable) byStore(uuid []byte) *versionedRecord {
	for i := range t.nodes {
		if bytes.Equal(t.nodes[i].record.StoreUuid, uuid) {
			return &t.nodes[i]
		}
	}
	return nil
}

// byAddress returns the node that holds the address and may return to it, or nil.
func (t *nodeTable) byAddress(address string) *versionedRecord {
	for i := range t.nodes {
		if r := t.nodes[i].record; r.Address == address && mayReturn(r) {
			return &t.nodes[i]
		}
	}
	return nil
}

func (t *nodeTable) records() []*metapb.NodeRecord {
	recs := make([]*metapb.NodeRecord, len(t.nodes))
	for i := range t.nodes {
		recs[i] = t.nodes[i].record
	}
	return recs
}

// recordsAfter returns the records as they are after c is committed, ordered by id.
func (t *nodeTable) recordsAfter(c *change) []*metapb.NodeRecord {
	byID := make(map[uint64]*metapb.NodeRecord)
	for _, r := range []*metapb.NodeRecord{c.record, c.former} {
		if r != nil {
			byID[r.NodeId] = r
		}
	}
	recs := t.records()
	for i, r := range recs {
		if n, ok := byID[r.NodeId]; ok {
			recs[i] = n
			delete(byID, r.NodeId)
		}
	}
	if _, isNew := byID[c.record.NodeId]; isNew {
		recs = append(recs, c.record)
	}
	return recs
}

// commit writes the change in one transaction, if none of the records it depends on has changed.
func (t *nodeTable) commit(ctx context.Context, cl sysrecords.KV, c *change) (done bool, err error) {
	assert.Debug(c.needsWrite && (c.former == nil || c.assignsIdentity),
		"a change of node records is empty, or frees an address without a total order")
	var txn sysrecords.Txn
	for _, rec := range []*metapb.NodeRecord{c.record, c.former} {
		if rec == nil {
			continue
		}
		var rev int64 // 0: the record must not exist
		if old := t.byID(rec.NodeId); old != nil {
			rev = old.modRevision
			// A new id may have been taken since the counter was read. The comparison of the counter then fails.
			assert.Debug(rec.NodeId > t.last || liveness.IsSuccessor(old.record, rec),
				"a node's record is replaced by one that does not follow from it")
			assert.Debug(c.assignsIdentity || rec.Address == old.record.Address && rec.Name == old.record.Name,
				"a node's address or name changes without a total order")
		}
		assert.Debug(rev != 0 || c.assignsIdentity, "a node gets its id without a total order")
		txn.IfModRevision(sysrecords.NodeKey(rec.NodeId), rev)
		txn.PutMessage(sysrecords.NodeKey(rec.NodeId), rec)
	}
	if c.assignsIdentity {
		txn.IfModRevision(sysrecords.NodeCounterKey(), t.counterRev)
		txn.PutCounter(sysrecords.NodeCounterKey(), max(t.last, c.record.NodeId))
	}
	// An older binary must not slip in while the upgrade is finalized.
	txn.IfModRevision(sysrecords.ClusterVersionKey(), t.versionRev)
	if t.versionRaised {
		txn.Put(sysrecords.ClusterVersionKey(), []byte(t.version.String()))
	}
	return txn.Commit(ctx, cl)
}
