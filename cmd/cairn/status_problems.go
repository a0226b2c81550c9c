package main

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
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

// requestDiagnosis returns a status that has a diagnosis. It fails only if the status is unavailable.
//
// A node of version 0.3 returns no diagnosis, although an operator needs one during the upgrade. The command then
// applies the node's rules to the data that it can get, and reports the rest as unchecked.
func requestDiagnosis(ctx context.Context, cl clusterpb.ClusterClient, ranges bool) (*clusterpb.StatusResponse, error) {
	start := time.Now()
	resp, err := cl.Status(ctx, &clusterpb.StatusRequest{Ranges: ranges, ShardGroups: true, Problems: true})
	if err != nil || resp.Diagnosis != nil {
		return resp, err
	}
	cluster := &diagnosis.Cluster{
		Status:         resp,
		StatusDuration: time.Since(start),
		Ranges:         resp.Ranges,
		Gaps:           []diagnosis.Gap{diagnosis.UnreadRecords("the node at --host is older than version 0.4")},
	}
	// If these requests fail, the diagnosis reports the missing health, or the nodes that are down.
	ctx = cli.WithoutNotices(ctx)
	cluster.Members, _ = cl.ListNodes(ctx, &clusterpb.ListNodesRequest{Local: true})
	if !ranges && diagnosis.QuorumInDoubt(cluster.Members) {
		withRanges, _ := cl.Status(ctx, &clusterpb.StatusRequest{Ranges: true})
		cluster.Ranges = withRanges.GetRanges()
	}
	resp.Diagnosis = &clusterpb.Diagnosis{Problems: diagnosis.Problems(cluster)}
	return resp, nil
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
		cmp.Or(b.String(), "No problems found with nodes, links, disks, clocks, databases or alarms.\n"))
	return err
}
