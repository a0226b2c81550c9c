package supervisor

import (
	"slices"
	"time"

	"github.com/cairndb/cairn/shard"
)

// restartRemedy decides when a follower that answers, but is unfit, gets an orderly restart. A restart is much cheaper
// than a new copy. It is tried once for each fault, because loading the data may take long.
type restartRemedy struct {
	isUnfit bool
	since   time.Time // of the latest change of isUnfit
	tried   bool
}

// isDue is called whenever the follower's server and its leader have both answered. So no restart begins while the
// shard may need the copy for a failover. A state counts only after it has lasted for the given time.
func (r *restartRemedy) isDue(now time.Time, v view, lasting time.Duration) bool {
	isUnfit := v.outage.isStuck || slices.ContainsFunc(v.findings, func(c shard.Condition) bool {
		return c.Effect >= shard.Unfit && c.Remedy == "" // otherwise only an operator can help
	})
	if isUnfit != r.isUnfit || r.since.IsZero() {
		r.isUnfit, r.since = isUnfit, now
	}
	switch {
	case !v.outage.isStuck && now.Sub(r.since) < lasting: // isStuck has lasted already
	case !isUnfit:
		r.tried = r.tried && !v.seen.Streaming
	case !r.tried && !v.ledger.Paused && !v.seen.Cloning && v.seen.Fault == "": // with a fault, it may fail to save
		r.tried = true
		return true
	}
	return false
}
