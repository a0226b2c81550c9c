package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/shards/drill"
)

// chooseSuccessor returns the name of a node that could take over a shard now. It prefers the copies that have caught
// up. If there is none, the error has the reason of each copy.
func chooseSuccessor(
	ctx context.Context, cl clusterpb.ClusterClient, shard string, force bool, names *cli.Directory,
) (string, error) {
	group, n, err := findShard(ctx, cl, shard)
	if err != nil {
		return "", err
	}
	resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: group, First: n, Limit: 1})
	if err != nil {
		return "", err
	}
	st := resp.Shards[0]
	copies := drill.CopiesOf(st)
	reasons := []string{fmt.Sprintf("no other copy of %s can take over: see cairn shard show %[1]s", shard)}
	for _, node := range slices.Concat(copies.CaughtUp, copies.Behind) {
		req := &clusterpb.TransferRangeRequest{
			RangeId: st.Descriptor_.GetRangeId(),
			ToNode:  uint64(node),
			DryRun:  true,
			Force:   force,
		}
		_, err := cl.TransferRange(ctx, req)
		if err == nil {
			return names.Name(req.ToNode), nil
		}
		reasons = append(reasons, names.Name(req.ToNode)+": "+names.WithNames(status.Convert(err).Message()))
	}
	return "", errors.New(strings.Join(reasons, "\n  "))
}
