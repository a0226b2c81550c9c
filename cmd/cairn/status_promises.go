package main

import (
	"fmt"
	"io"
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/shardstatus"
)

// exitNotKept is the exit code of cairn status --check and --wait if a promise is not kept, or not known to be.
const exitNotKept = 3

// shownPromises limits the promises in the text. Those that are not kept come first, and the JSON output lists all.
const shownPromises = 20

// promiseView is the verdict on a shard group or a keyspace. See clusterpb.Promise. Scripts rely on its JSON: fields
// may only be added.
type promiseView struct {
	Name            string `json:"name"`
	ShardGroup      bool   `json:"shard_group"`
	Kept            bool   `json:"kept"`
	Summary         string `json:"summary"` // for people; it may change
	Shards          uint32 `json:"shards"`
	Keeping         uint32 `json:"keeping"`
	CopiesWanted    uint32 `json:"copies_wanted"`
	CopiesWorking   uint32 `json:"copies_working"`
	WitnessesWanted uint32 `json:"witnesses_wanted"`
	Promised        string `json:"promised"`
	Survives        string `json:"survives"`
	Primary         uint64 `json:"primary,omitempty"`

	Unknown       *clusterpb.ShardSet `json:"unknown,omitempty"`
	Unavailable   *clusterpb.ShardSet `json:"unavailable,omitempty"`
	LackingCopies *clusterpb.ShardSet `json:"lacking_copies,omitempty"`
	Exposed       *clusterpb.ShardSet `json:"exposed,omitempty"`
	Violating     *clusterpb.ShardSet `json:"violating,omitempty"`
	Repair        *clusterpb.Repair   `json:"repair,omitempty"`
	Unmeasured    []uint64            `json:"unmeasured_nodes,omitempty"`
}

func (p printer) toPromiseViews(promises []*clusterpb.Promise) (views []promiseView) {
	for _, x := range promises {
		views = append(views, promiseView{
			Name:            x.Keyspace,
			ShardGroup:      x.ShardGroup,
			Kept:            x.Kept,
			Summary:         p.nodes.WithNames(shardstatus.PromiseSummary(x)),
			Shards:          x.Shards,
			Keeping:         x.Keeping,
			CopiesWanted:    x.CopiesWanted,
			CopiesWorking:   x.CopiesWorking,
			WitnessesWanted: x.WitnessesWanted,
			Promised:        x.Promised,
			Survives:        x.Survives,
			Primary:         x.Primary,
			Unknown:         x.Unknown,
			Unavailable:     x.Unavailable,
			LackingCopies:   x.LackingCopies,
			Exposed:         x.Exposed,
			Violating:       x.Violating,
			Repair:          x.Repair,
			Unmeasured:      x.UnmeasuredNodes,
		})
	}
	return views
}

// promises prints the first section of cairn status.
func (p printer) promises(promises []*clusterpb.Promise) error {
	var b strings.Builder
	texts := shardstatus.DescribePromises(promises)
	for _, text := range texts[:min(len(texts), shownPromises)] {
		fmt.Fprintln(&b, text.Summary)
		for _, line := range text.Details {
			fmt.Fprintln(&b, " ", line)
		}
	}
	if more := len(texts) - shownPromises; more > 0 {
		fmt.Fprintf(&b, "%d more: list all promises with -o json\n", more)
	}
	if len(texts) == 0 {
		b.WriteString("PROMISES UNKNOWN: the node has no verdict on the copies\n")
	}
	_, err := io.WriteString(p.Writer, p.nodes.WithNames(b.String())+"\n")
	return err
}
