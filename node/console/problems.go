package console

import (
	"cmp"

	"github.com/cairndb/cairn/meta/diagnosis"
)

// addProblems adds the problems to the view, and returns their number. records may be nil.
//
// The problems are those of the last survey, as cairn status would have listed them. If there is no survey, or it has
// found none, they are inferred from heartbeats and records. So the history also has problems for the time when no page
// was open, and an old survey cannot claim that all is well after a node has failed.
func (s *sample) addProblems(records *diagnosis.Records) int {
	problems := s.survey.problems
	if len(problems) == 0 {
		isDown := func(node uint64) bool { return s.nodes[node].Down }
		cluster := diagnosis.Infer(s.members, *cmp.Or(records, &diagnosis.Records{}), isDown)
		cluster.Stuck = s.stuck
		problems = diagnosis.Problems(cluster)
	}
	for rank, p := range problems[:min(len(problems), maxProblems)] {
		s.view[key("problem", uint64(rank))] = problemEntry{
			Kind:      diagnosis.KindName(p.Kind),
			Cause:     p.Cause,
			Next:      p.Next,
			Nodes:     p.Subjects.Nodes,
			Keyspace:  p.Subjects.Keyspace,
			Shards:    p.Subjects.Shards,
			Ranges:    p.Subjects.Ranges,
			Operation: p.Subjects.Operation,
			Document:  p.Subjects.Document,
		}
	}
	return len(problems)
}
