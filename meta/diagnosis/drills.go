package diagnosis

import (
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/shards/drill"
)

// LastDrill is the last result of one part of a shard's drills.
type LastDrill struct {
	Group  string
	Shard  uint32
	Result *metapb.DrillResult
}

// LastDrills returns the stored results of drills, without those of dropped groups.
func (r *Records) LastDrills() (all []LastDrill) {
	for _, record := range r.Drills {
		i := slices.IndexFunc(r.Keyspaces, func(k *metapb.KeyspaceRecord) bool {
			return k.KeyspaceId == record.KeyspaceId
		})
		if i < 0 {
			continue
		}
		for _, result := range record.Results {
			all = append(all, LastDrill{Group: r.Keyspaces[i].Name, Shard: record.Shard, Result: result})
		}
	}
	return all
}

// checkDrills reports each part of a drill that has failed, until that part passes.
func (c *checker) checkDrills() {
	for _, d := range c.cluster.Records.LastDrills() {
		if d.Result.Outcome != drill.Failed {
			continue
		}
		part, day := drill.PartName(d.Result.Part), time.UnixMicro(d.Result.UnixMicros).UTC().Format(time.DateOnly)
		c.add(drillFailed, &clusterpb.ProblemSubjects{Keyspace: d.Group, Shards: []uint32{d.Shard}},
			fmt.Sprintf("the %s drill of %s/%d failed on %s: %s",
				part, d.Group, d.Shard, day, c.names.Expand(d.Result.Detail)),
			fmt.Sprintf("remove the cause, and run cairn drill %s/%d --only %s", d.Group, d.Shard, part))
	}
}
