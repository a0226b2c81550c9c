package declaration

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/cairndb/cairn/api/metapb"
)

// Combine joins the reviews of several nodes. It returns each problem once, with the nodes that have it unless all do.
// Nodes are named by their IDs, such as n3.
func Combine(reviews map[uint64]*metapb.Review) (combined *metapb.Review, problems []*metapb.Remark) {
	combined = &metapb.Review{}
	reporters := map[*metapb.Remark][]string{}
	report := func(node uint64, r *metapb.Remark) {
		i := slices.IndexFunc(problems, func(p *metapb.Remark) bool { return samePlace(p, r) && p.Text == r.Text })
		if i < 0 {
			i, problems = len(problems), append(problems, &metapb.Remark{Path: r.Path, Text: r.Text})
		}
		reporters[problems[i]] = append(reporters[problems[i]], fmt.Sprint("n", node))
	}
	for _, node := range slices.Sorted(maps.Keys(reviews)) {
		r := reviews[node]
		for _, p := range r.Problems {
			report(node, p)
		}
		for _, value := range r.Uniform {
			i := slices.IndexFunc(combined.Uniform, func(u *metapb.Remark) bool { return samePlace(u, value) })
			if i < 0 {
				combined.Uniform = append(combined.Uniform, value)
			} else if combined.Uniform[i].Text != value.Text {
				report(node, &metapb.Remark{Path: value.Path, Text: "an overlay must not give it another value"})
			}
		}
		combined.Costs = append(combined.Costs, r.Costs...)
		if len(r.Steps) > len(combined.Steps) {
			combined.Steps = r.Steps
		}
	}
	for _, p := range problems {
		if nodes := reporters[p]; len(nodes) < len(reviews) {
			p.Text = "on " + strings.Join(nodes, ", ") + ": " + p.Text
		}
	}
	return combined, problems
}

func samePlace(a, b *metapb.Remark) bool { return slices.Equal(a.Path, b.Path) }
