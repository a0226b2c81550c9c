package maintenance

import (
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

// KeyspacesAheadOfClock returns the keyspaces whose revisions are ahead of the clock by more than maxUnreportedAhead.
// It considers only the ranges that this node leads. In a sharded keyspace, revisions normally follow the microseconds
// since the cluster was created.
func (m *Maintenance) KeyspacesAheadOfClock() (out []*clusterpb.KeyspaceAhead) {
	now := m.cfg.UnixMicros() - m.cfg.Identity.ClusterCreatedUnixMicros
	byKeyspace := map[base.KeyspaceID]*clusterpb.KeyspaceAhead{}
	for _, id := range m.store.Ranges() {
		st, ok := m.store.State(id)
		aheadBy := int64(m.store.Revision(id)) - now
		if !ok || st.Role != raftgroup.Leader || aheadBy <= maxUnreportedAhead.Microseconds() {
			continue
		}
		v := m.store.View(id)
		if v == nil {
			continue
		}
		ks := base.KeyspaceID(v.Descriptor.KeyspaceId)
		if !isClientKeyspace(ks) || ks.Managed() || !desc.CanSplit(v.Descriptor) {
			continue
		}
		a := byKeyspace[ks]
		if a == nil {
			a = &clusterpb.KeyspaceAhead{KeyspaceId: uint64(ks)}
			byKeyspace[ks], out = a, append(out, a)
		}
		a.Ranges++
		if aheadBy > a.LeadMicros {
			a.RangeId, a.LeadMicros = uint64(id), aheadBy
		}
	}
	return out
}
