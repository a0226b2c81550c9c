package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/meta/diagnosis"
)

// shownProblems limits the problems in the table. The JSON output lists all problems.
const shownProblems = 10

// problemView is something that needs an operator. The texts are for people, and may change.
type problemView struct {
	Kind     string                     `json:"kind"`
	Subjects *clusterpb.ProblemSubjects `json:"subjects"`
	Cause    string                     `json:"cause"`
	Next     string                     `json:"next"`
}

// requestDiagnosis returns a status that has a diagnosis.
func requestDiagnosis(ctx context.Context, cl clusterpb.ClusterClient, ranges bool) (*clusterpb.StatusResponse, error) {
	resp, err := cl.Status(ctx, &clusterpb.StatusRequest{Ranges: ranges, ShardGroups: true, Problems: true})
	if err == nil && resp.Diagnosis == nil {
		return nil, errors.New("the node has not looked for problems: use the cairn command of the node's version")
	}
	return resp, err
}

func toProblemViews(problems []*clusterpb.Problem) (views []problemView) {
	for _, p := range problems {
		kind := diagnosis.KindName(p.Kind)
		views = append(views, problemView{Kind: kind, Subjects: p.Subjects, Cause: p.Cause, Next: p.Next})
	}
	return views
}

func (p printer) problems(problems []problemView) error {
	var b strings.Builder
	for _, problem := range problems[:min(len(problems), shownProblems)] {
		fmt.Fprintf(&b, "PROBLEM: %s\n  next: %s\n", problem.Cause, problem.Next)
	}
	if more := len(problems) - shownProblems; more > 0 {
		fmt.Fprintf(&b, "%d more: list all problems with -o json\n", more)
	}
	_, err := fmt.Fprint(p.Writer, "\n",
		cmp.Or(b.String(), "No problems found with copies, nodes, links, disks, clocks, databases or alarms.\n"))
	return err
}
