package console

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/meta/diagnosis"
)

// addProblems adds the problems and the promises to the view, and returns the number of problems.
//
// The problems are those of the last survey, as cairn status would have listed them. Before them come the problems
// that have appeared in heartbeats and records since that survey began, so that an old survey hides no new outage.
// Without a survey these are all that is known, and give the history its problems for the time when no page was open.
func (s *sample) addProblems(inferred *diagnosis.Cluster) int {
	s.inferred = diagnosis.Problems(inferred)

	covered := map[string]bool{}
	for _, p := range slices.Concat(s.survey.problems, s.survey.inferredBefore) {
		covered[identityOf(p)] = true
	}
	isCovered := func(p *clusterpb.Problem) bool { return covered[identityOf(p)] }
	problems := append(slices.DeleteFunc(slices.Clone(s.inferred), isCovered), s.survey.problems...)
	s.addPromises(len(problems) > len(s.survey.problems))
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

// identityOf returns what stays the same while a problem lasts.
func identityOf(p *clusterpb.Problem) string {
	return fmt.Sprintln(p.Kind, p.Subjects.Nodes, p.Subjects.Keyspace, p.Subjects.Operation)
}
