package leadership

import (
	"fmt"
	"maps"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Obstacles returns, by replica, why the leader f.Replica must not hand over to that replica. reported has the
// obstacles that the copies have reported (see shard.Unfit), including the leader's own.
//
// A successor serves only when a majority follows it. So if the copies that are up and have no obstacle are not a
// majority, no replica may take over. A shard with an in-sync set needs min_copies such copies instead.
func Obstacles(f Facts, reported map[base.ReplicaID]string) map[base.ReplicaID]string {
	d := f.Descriptor
	first := slices.IndexFunc(d.Replicas, func(r *metapb.Replica) bool {
		return isVoter(r) && reported[base.ReplicaID(r.ReplicaId)] != ""
	})
	out := map[base.ReplicaID]string{}
	maps.Copy(out, reported)
	for _, r := range d.Replicas {
		if f.banned(idOf(r)) {
			out[idOf(r)] = banObstacle
		}
	}
	delete(out, f.Replica)
	canFollow := func(n base.NodeID) bool {
		id := base.ReplicaID(desc.ReplicaOn(d, n).GetReplicaId())
		return reported[id] == "" && !slices.Contains(f.Down, id)
	}
	enough, shortage := desc.HasQuorum(d, canFollow), "no majority of the copies"
	if desc.HasInSyncSet(d) {
		able := slices.DeleteFunc(desc.InSyncNodes(d), func(n uint64) bool { return !canFollow(base.NodeID(n)) })
		enough, shortage = len(able) >= int(d.Shard.MinCopies), "fewer copies than min_copies"
	}
	if first < 0 || desc.ModeOf(d) == desc.ModeDataless || enough {
		return out
	}
	example := d.Replicas[first]
	for _, r := range d.Replicas {
		if id := base.ReplicaID(r.ReplicaId); id != f.Replica && out[id] == "" {
			out[id] = fmt.Sprintf("%s could follow it; on %s: %s",
				shortage, base.NodeID(example.NodeId), reported[base.ReplicaID(example.ReplicaId)])
		}
	}
	return out
}
