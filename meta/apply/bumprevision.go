package apply

import (
	"fmt"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/desc"
)

// bumpRevision raises the range's revision to a revision that was read in another range of the keyspace. A read of
// several ranges returns a single revision. Repeating the read at that revision gives the same result only if every
// later write to these ranges gets a higher revision.
func (p *pass) bumpRevision(c *kvpb.BumpRevision, nowMicros int64) (cmdResult, error) {
	ks := base.KeyspaceID(p.desc.KeyspaceId)
	locks := eval.Env{Intents: p.intents}
	switch {
	case ks.Single() && !desc.CanSplit(p.desc):
		return refused(fmt.Errorf("cannot raise the revision of %s: its revisions are consecutive numbers", ks))
	case !desc.Contains(p.desc, ks, c.GetKey()):
		return refused(p.movedError())
	case c.GetRevision() > nowMicros && c.GetRevision() > int64(p.counters.Revision):
		return refused(rpctypes.ErrGRPCFutureRev)
	case locks.ReachesCeiling(c.GetRevision()):
		return refused(p.lockedBy(locks.Blocker))
	}
	p.counters.Revision = max(p.counters.Revision, base.Revision(c.GetRevision()))
	return cmdResult{response: &kvpb.BumpRevisionResponse{Revision: int64(p.counters.Revision)}}, nil
}
