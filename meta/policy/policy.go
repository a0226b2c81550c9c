// Package policy defines the settings of the cluster and of keyspaces: their defaults, validation and text form.
//
// There is one stored record for the cluster (keyspace 0), and one for each keyspace with its own settings. A zero
// value means the default. A keyspace inherits the cluster's setting, and the cluster gets the planner's defaults
// (allocator.DefaultPolicy). So settings that were never set follow the defaults of newer versions.
package policy

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/scheduler"
)

// wholeCluster is the keyspace ID of the cluster's record.
const wholeCluster base.KeyspaceID = 0

// Cluster returns the cluster's record with all defaults filled in. stored may be nil.
func Cluster(stored *metapb.PolicyRecord) *metapb.PolicyRecord {
	p := cloneNonNil(stored, wholeCluster)
	full := scheduler.Policies([]*metapb.PolicyRecord{p})
	c := p.Cluster
	p.Placement.Replicas = uint32(full.Default.Replicas)
	p.Placement.Survive = cmp.Or(p.Placement.Survive, p.DefaultPromises[uint64(wholeCluster)])
	p.Placement.FailoverAfterMillis = new(millis(FailoverAfter(nil, stored, 0 /* least */)))
	c.ScatterWidth = uint32(full.ScatterWidth)
	c.FailedAfterMillis = millis(full.Default.FailedAfter)
	c.FailedSharePermille, c.FailedTier = uint32(math.Round(full.FailedShare*1000)), full.FailedTier
	c.MovesPerNode, c.Moves = uint32(full.MovesPerNode), uint32(full.Moves)
	c.ImbalancePermille = uint32(math.Round(full.Imbalance * 1000))
	c.SnapshotBytesPerSecond = cmp.Or(c.SnapshotBytesPerSecond, base.SnapshotBytesPerSecond)
	c.PauseLatencyPermille = cmp.Or(c.PauseLatencyPermille, policyPauseLatencyPermille)
	c.SnapshotDir = cmp.Or(c.SnapshotDir, defaultSnapshotDir)
	c.SnapshotKeep = cmp.Or(c.SnapshotKeep, defaultSnapshotKeep)
	return p
}

// Keyspace returns a keyspace's record with inherited and default settings filled in. Both records may be nil.
func Keyspace(ks base.KeyspaceID, stored, cluster *metapb.PolicyRecord) *metapb.PolicyRecord {
	p := cloneNonNil(stored, ks)
	full := scheduler.Policies([]*metapb.PolicyRecord{p, cloneNonNil(cluster, wholeCluster)}).Keyspaces[ks]
	p.Placement.Replicas = uint32(full.Replicas)
	p.Placement.Constraints = constraintsToProto(full.Constraints)
	p.Placement.Leaders = constraintsToProto(full.Leaders)
	if !ks.Managed() { // the right limits of a shard depend on its database
		p.Placement.SplitBytes = cmp.Or(p.Placement.SplitBytes, cluster.GetPlacement().GetSplitBytes())
		p.Placement.SplitLoad = cmp.Or(p.Placement.SplitLoad, cluster.GetPlacement().GetSplitLoad())
	}
	// Leave the value unset if it depends on a shard group's kind of storage, which only the group's nodes know.
	if !ks.Managed() || p.Placement.FailoverAfterMillis != nil {
		p.Placement.FailoverAfterMillis = new(millis(FailoverAfter(stored, cluster, 0 /* least */)))
	}
	return p
}

// FailoverAfter returns how long the ranges of a keyspace wait for a silent leader. Both records may be nil.
// least is the default that the storage of a shard group declares, or 0. Only the group's own record can set a shorter
// wait, because the cluster's value is chosen for cheaper failovers.
func FailoverAfter(stored, cluster *metapb.PolicyRecord, least time.Duration) time.Duration {
	own := nonNilView(stored).Placement.FailoverAfterMillis
	limit := defaultFailoverAfter
	if set := cmp.Or(own, nonNilView(cluster).Placement.FailoverAfterMillis); set != nil {
		limit = time.Duration(min(*set, millis(maxFailoverAfter))) * time.Millisecond
	}
	if own == nil {
		return max(limit, min(least, maxFailoverAfter))
	}
	return limit
}

// cloneNonNil returns a copy of a record in which Placement is not nil, and neither is Cluster if ks is wholeCluster.
// stored may be nil.
func cloneNonNil(stored *metapb.PolicyRecord, ks base.KeyspaceID) *metapb.PolicyRecord {
	p := &metapb.PolicyRecord{}
	if stored != nil {
		p = proto.CloneOf(stored)
	}
	p.KeyspaceId = uint64(ks)
	ensurePlacement(p)
	if ks == wholeCluster {
		ensureCluster(p)
	}
	return p
}

func millis(d time.Duration) uint64 { return uint64(d.Milliseconds()) }

// Of returns the record of a keyspace, or nil.
func Of(all []*metapb.PolicyRecord, ks base.KeyspaceID) *metapb.PolicyRecord {
	if i := slices.IndexFunc(all, func(p *metapb.PolicyRecord) bool { return p.KeyspaceId == uint64(ks) }); i >= 0 {
		return all[i]
	}
	return nil
}

func constraintsFromProto(cs []*metapb.Constraint) []allocator.Constraint {
	var out []allocator.Constraint
	for _, c := range cs {
		out = append(out, allocator.Constraint{
			Kind:     allocator.ConstraintKind(max(c.Kind, 1) - 1),
			Key:      c.Key,
			Value:    c.Value,
			Replicas: int(c.Replicas),
		})
	}
	return out
}

func constraintsToProto(cs []allocator.Constraint) []*metapb.Constraint {
	var out []*metapb.Constraint
	for _, c := range cs {
		out = append(out, &metapb.Constraint{
			Kind:     metapb.ConstraintKind(c.Kind + 1),
			Key:      c.Key,
			Value:    c.Value,
			Replicas: uint32(c.Replicas),
		})
	}
	return out
}

// Check validates a record, independently of the cluster's nodes. The error is a *base.Refused.
func Check(p *metapb.PolicyRecord) error {
	if p.KeyspaceId != 0 && p.Cluster != nil && !proto.Equal(p.Cluster, &metapb.ClusterPolicy{}) {
		return malformed("a keyspace can override only placement settings", "set the others without --keyspace")
	}
	for _, k := range Keys() {
		if why := k.violation(p); why != "" {
			return malformed(fmt.Sprintf("%s=%s: %s", k.Name, k.Get(p), why), "see cairn policy set --help")
		}
	}
	pl := p.GetPlacement()
	if strings.ContainsAny(pl.GetSurvive(), " =,:") {
		return malformed("survive="+pl.Survive+": it is not the key of a tier", "see cairn policy set --help")
	}
	return cmp.Or(
		checkConstraints(pl.GetConstraints(), "replicas", pl.GetReplicas()),
		checkConstraints(pl.GetWitnessConstraints(), "witnesses", pl.GetWitnesses()),
		checkConstraints(pl.GetObserverConstraints(), "observers", pl.GetObservers()),
		checkConstraints(pl.GetNeverLead(), "replicas", pl.GetReplicas()),
		checkSchedules(p),
		checkSnapshots(p),
		checkRoles(p))
}

func malformed(reason, instead string) error {
	return &base.Refused{For: base.RefusedMalformed, Reason: reason, Instead: instead}
}

// checkConstraints validates the constraints on count replicas. countKey is the key that sets that number.
func checkConstraints(constraints []*metapb.Constraint, countKey string, count uint32) error {
	if n := len(constraints); n > allocator.MaxConstraints { // checked first, because the loop is quadratic
		return malformed(fmt.Sprintf("%d constraints: at most %d", n, allocator.MaxConstraints),
			"see cairn policy set --help")
	}
	requiredByKey := map[string]uint32{}
	for _, c := range constraints {
		if _, err := allocator.ParseConstraint(constraintsFromProto([]*metapb.Constraint{c})[0].String()); err != nil {
			return malformed(err.Error(), "")
		}
		text := c.Key + "=" + c.Value
		if c.Kind == metapb.ConstraintKind_CONSTRAINT_KIND_REQUIRED && c.Replicas > 0 {
			requiredByKey[c.Key] += c.Replicas
			if count > 0 && c.Key != "" && requiredByKey[c.Key] > count {
				return malformed(fmt.Sprintf("the constraints on %s require more than %s=%d", c.Key, countKey, count),
					"ask for fewer, or set "+countKey+" higher")
			}
		}
		for _, o := range constraints {
			if o.Kind != c.Kind && o.Key+"="+o.Value == text &&
				min(o.Kind, c.Kind) == metapb.ConstraintKind_CONSTRAINT_KIND_REQUIRED &&
				max(o.Kind, c.Kind) == metapb.ConstraintKind_CONSTRAINT_KIND_FORBIDDEN {
				return malformed(allocator.FormatConstraints(constraintsFromProto([]*metapb.Constraint{o, c}))+
					": the same nodes are both required and forbidden", "leave one of the two out")
			}
		}
	}
	return nil
}

// Constraints converts stored constraints to those of the planner.
func Constraints(cs []*metapb.Constraint) []allocator.Constraint { return constraintsFromProto(cs) }

// Promised returns the value of survive for a keyspace that does not set it: the cluster's value, or else the stored
// default. It is empty while the nodes have allowed no promise.
func Promised(all []*metapb.PolicyRecord, ks base.KeyspaceID) string {
	cluster := Of(all, wholeCluster)
	if ks > base.KeyspaceSys && Of(all, ks) == nil {
		ks = wholeCluster
	}
	return cmp.Or(cluster.GetPlacement().GetSurvive(), cluster.GetDefaultPromises()[uint64(ks)])
}
