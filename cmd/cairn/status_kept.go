package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
)

// This file adds the data that was set aside to cairn status. Nothing deletes that data, so an operator must learn of
// it before it fills a disk.

const (
	// keptTimeout keeps a node that hangs from delaying the status.
	keptTimeout = time.Second
	// shownKept limits the lines about kept data. The JSON output lists all of it.
	shownKept = 3
)

// requestKept returns the kept data of the nodes that answer in time, largest first.
func requestKept(ctx context.Context, cl clusterpb.ClusterClient) (views []keptView) {
	ctx, cancel := context.WithTimeout(cli.WithoutNotices(ctx), keptTimeout)
	defer cancel()
	resp, _ := cl.ListKept(ctx, &clusterpb.ListKeptRequest{}) // the diagnosis reports what does not answer
	for _, k := range resp.GetKept() {
		views = append(views, toKeptView(k))
	}
	slices.SortStableFunc(views, func(a, b keptView) int { return cmp.Compare(b.Bytes, a.Bytes) })
	return views
}

func (p printer) kept(all []keptView) error {
	if len(all) == 0 {
		return nil
	}
	var b strings.Builder
	for _, k := range all[:min(len(all), shownKept)] {
		node := p.nodes.Name(k.Node)
		fmt.Fprintf(&b, "KEPT: %s has set aside %s of %s in %s\n", node, base.FormatBytes(k.Bytes), k.Shard, k.Location)
		fmt.Fprintf(&b, "  if you do not need it: cairn shard kept rm %s --node %s\n", k.Name, node)
	}
	if more := all[min(len(all), shownKept):]; len(more) > 0 {
		var bytes uint64
		for _, k := range more {
			bytes += k.Bytes
		}
		fmt.Fprintf(&b, "%d more with %s: list all with cairn shard kept ls\n", len(more), base.FormatBytes(bytes))
	}
	_, err := fmt.Fprint(p.Writer, "\n", b.String())
	return err
}
