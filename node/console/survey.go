package console

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/story"
	"github.com/cairndb/cairn/node/inspect"
)

// survey is the result of asking all nodes and the schedulers for the live state that is not stored in `sys` or the
// index. A survey is taken only while a page is open, and is immutable.
type survey struct {
	nodes   map[uint64]*clusterpb.NodeStatusResponse // by node: its answer
	agents  map[uint64][]*clusterpb.AgentStatus      // by node
	serving map[uint64]uint64                        // by shard: the node whose copy serves
	leaders map[uint64]uint64                        // by range: the leader's node
	usage   map[uint64]usageEntry                    // by range
	hot     map[uint64]bool                          // by range: splits cannot spread the load of its shard
	owns    map[uint64]string                        // by range: the description of its shard's keys
	stuck   map[uint64]string                        // by range: why it cannot move
	events  []event
	omitted uint64            // number of events that were left out
	next    map[uint64]uint64 // by node: the position of the last event that was read

	// These fields are the input of the stories. The sampler clears them once it has used them.
	began     time.Time
	responses []*clusterpb.ListEventsResponse
	present   story.Present

	databases map[string]databaseEntry // by group, if its storage has declared its terms

	promises       []*clusterpb.Promise
	problems       []*clusterpb.Problem
	inferredBefore []*clusterpb.Problem // sample.inferred at the start of the survey, which supersedes them
}

// newSurvey indexes the result of an inspection, which has read the events after the given positions.
func newSurvey(r *inspect.Result, after map[uint64]uint64) *survey {
	s := &survey{
		nodes:     map[uint64]*clusterpb.NodeStatusResponse{},
		agents:    map[uint64][]*clusterpb.AgentStatus{},
		serving:   map[uint64]uint64{},
		leaders:   map[uint64]uint64{},
		usage:     map[uint64]usageEntry{},
		hot:       map[uint64]bool{},
		owns:      map[uint64]string{},
		databases: map[string]databaseEntry{},
		stuck:     map[uint64]string{},
		problems:  r.Cluster.Status.GetDiagnosis().GetProblems(),
		present:   story.Present{Status: r.Cluster.Status, Operations: r.Cluster.Records.Operations},
		promises:  r.Cluster.Status.GetDiagnosis().GetPromises(),
	}
	for _, a := range r.Nodes {
		if a.Err == nil {
			s.nodes[a.Record.NodeId] = a.Status
			s.responses = append(s.responses, a.Status.Events)
		} else if !liveness.IsFinal(a.Record.State) {
			s.responses = append(s.responses, &clusterpb.ListEventsResponse{Unreachable: []uint64{a.Record.NodeId}})
		}
	}
	for _, e := range r.Cluster.Ranges {
		if id := e.Descriptor_.RangeId; s.nodes[e.LeaderNode] != nil {
			s.leaders[id] = e.LeaderNode
			s.usage[id] = usageEntry{Rate: round(e.Rate)}
		}
	}
	for _, t := range r.Cluster.Verdicts.GetTotals() {
		for _, id := range t.Ranges {
			s.stuck[id] = t.Stuck
		}
	}
	s.mergeCopies(r.Databases)
	s.mergeEvents(after)
	return s
}

func (s *survey) mergeCopies(answers []inspect.Answer) {
	for _, a := range answers {
		s.agents[a.Record.NodeId] = a.Status.GetAgents()
		for _, agent := range a.Status.GetAgents() {
			if t := agent.Storage.GetTerms(); t != nil {
				s.databases[agent.Group] = databaseEntry{agent.Storage.Title, t.Leader, t.Follower, t.Epoch}
			}
		}
		for _, shard := range a.Status.GetShards() {
			id := shard.Descriptor_.GetRangeId()
			for _, c := range shard.Copies {
				if c.Serves {
					s.serving[id], s.hot[id] = c.NodeId, c.Hot
				}
				s.owns[id] = cmp.Or(s.owns[id], c.Owns[:min(len(c.Owns), maxKeyBytes)])
				usage := s.usage[id]
				usage.Memory = max(usage.Memory, round(float64(c.MemoryBytes)))
				usage.Bytes = max(usage.Bytes, round(float64(c.Bytes)))
				if _, ok := s.databases[shard.Descriptor_.GetShard().GetGroup()]; ok && c.Serves {
					usage.Lag = lagByNode(shard.Descriptor_, c.Followers)
				}
				s.usage[id] = usage
			}
		}
	}
}

// lagByNode returns usageEntry.Lag. A follower that lacks nothing, but has not caught up either, is not connected.
func lagByNode(d *metapb.RangeDescriptor, followers []*clusterpb.FollowerStatus) map[uint64]float64 {
	lag := map[uint64]float64{}
	for _, r := range d.GetReplicas() {
		for _, f := range followers {
			if bytes := f.BytesLeft + f.BytesUnapplied; f.ReplicaId == r.ReplicaId && (f.CaughtUp || bytes > 0) {
				lag[r.NodeId] = round(float64(bytes))
			}
		}
	}
	return lag
}

// mergeEvents takes the events that follow the given positions, by node. The history has the earlier ones.
func (s *survey) mergeEvents(after map[uint64]uint64) {
	s.next = map[uint64]uint64{}
	maps.Copy(s.next, after)
	var all []*clusterpb.Event
	for _, status := range s.nodes {
		isKnown := func(e *clusterpb.Event) bool { return e.Seq <= after[e.NodeId] }
		if !slices.ContainsFunc(status.Events.GetEvents(), isKnown) { // a node omits its oldest events
			s.omitted += status.Events.GetOmitted()
		}
		all = append(all, slices.DeleteFunc(slices.Clone(status.Events.GetEvents()), isKnown)...)
		maps.Copy(s.next, status.Events.GetNext())
	}
	slices.SortFunc(all, func(a, b *clusterpb.Event) int { return cmp.Compare(a.UnixMicros, b.UnixMicros) })
	excess := max(0, len(all)-maxEvents)
	s.omitted += uint64(excess)
	for _, e := range all[excess:] {
		s.events = append(s.events, newEvent(e))
	}
}
