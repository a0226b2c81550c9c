package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// shardSet is the subject of a command that accepts a shard or a whole group. Such a command treats a group with one
// shard as that shard.
type shardSet struct {
	group string
	ids   []uint32 // ascending; never empty
}

// finalError marks the failure of a shard after which shardSet.each leaves the other shards alone.
type finalError struct{ error }

func (e finalError) Unwrap() error { return e.error }

// exitPrecedence orders the exit codes of failed shards. A later one is worse, and becomes that of the command.
var exitPrecedence = []int{exitUntested, exitStillRunning, cli.ExitFailed, exitUnsuccessful}

// findShards is like findShard, but the name of a group stands for all its shards.
func findShards(ctx context.Context, cl clusterpb.ClusterClient, text string) (shardSet, error) {
	group, id, err := findShard(ctx, cl, text)
	if _, isUsage := errors.AsType[*cli.UsageError](err); !isUsage || text == "" || strings.Contains(text, "/") {
		return shardSet{group, []uint32{id}}, err
	}
	all, listErr := fetchShards(ctx, cl, text)
	if status.Code(listErr) == codes.NotFound || listErr == nil && len(all) == 0 {
		return shardSet{}, err
	}
	set := shardSet{group: text}
	for _, st := range all {
		set.ids = append(set.ids, st.Shard)
	}
	return set, listErr
}

// fetchShards returns all shards of a group, in the order of their IDs.
func fetchShards(ctx context.Context, cl clusterpb.ClusterClient, group string) ([]*clusterpb.ShardStatus, error) {
	var all []*clusterpb.ShardStatus
	for req := (&clusterpb.ListShardsRequest{Group: group, Limit: math.MaxUint32}); ; {
		reqCtx, cancel := context.WithTimeout(ctx, cli.StatusTimeout)
		resp, err := cl.ListShards(reqCtx, req)
		cancel()
		all = append(all, resp.GetShards()...)
		if resp.GetNext() == 0 {
			return all, err
		}
		req.First = resp.Next
	}
}

// listShardsAndGroups returns the completions for findShards.
func listShardsAndGroups(ctx context.Context, cl clusterpb.ClusterClient) ([]string, error) {
	groups, groupsErr := listShardGroups(ctx, cl)
	shards, shardsErr := listShards(ctx, cl)
	return append(groups, shards...), errors.Join(groupsErr, shardsErr)
}

func (s shardSet) isSingle() bool { return len(s.ids) == 1 }

func (s shardSet) name(id uint32) string { return cli.ShardName(s.group, id) }

// reportf prints the progress of one of several shards. It prints nothing for a single shard.
func (s shardSet) reportf(e cli.Env, id uint32, format string, args ...any) {
	if !s.isSingle() {
		position, _ := slices.BinarySearch(s.ids, id)
		fmt.Fprintf(e.Err, "%s (%d of %d): %s\n", s.name(id), position+1, len(s.ids), fmt.Sprintf(format, args...))
	}
}

// printRows prints a result whose table starts with the column SHARD, which it omits for a single shard.
func (s shardSet) printRows(out printer, view any, rows [][]string) error {
	if s.isSingle() {
		for i := range rows {
			rows[i] = rows[i][1:]
		}
	}
	return out.Rows(view, rows)
}

// each calls f for one shard after the other. It continues after a failure, unless that is a finalError, or the other
// shards would fail for the same reason. Its error lists the failures and the shards that it has not reached, and has
// the worst of their exit codes. The error of a single shard stays as it is.
func (s shardSet) each(ctx context.Context, nodes *cli.Directory, f func(id uint32) error) error {
	if s.isSingle() {
		return f(s.ids[0])
	}
	var failures []string
	var unreached string
	worst := 0
	for i, id := range s.ids {
		err := f(id)
		if err == nil {
			continue
		}
		code := exitCodeOf(err)
		worst = max(worst, slices.Index(exitPrecedence, code))
		failures = append(failures, fmt.Sprintf("%s: %s", s.name(id), nodes.WithNames(messageOf(err))))
		if rest := s.ids[i+1:]; len(rest) > 0 && (ctx.Err() != nil || code == exitStillRunning || isFinal(err)) {
			unreached = fmt.Sprintf("\nit has stopped before %s, and left out %s",
				s.name(rest[0]), cli.Plural(len(rest), "shard", "shards"))
			break
		}
	}
	if len(failures) == 0 {
		return nil
	}
	return cli.ExitErrorf(exitPrecedence[worst], "the command has not succeeded for %d of %d shards:\n  %s%s",
		len(failures), len(s.ids), strings.Join(failures, "\n  "), unreached)
}

func exitCodeOf(err error) int {
	if coded, ok := errors.AsType[*cli.ExitError](err); ok {
		return coded.Code
	}
	return cli.ExitFailed
}

// messageOf returns the text of an error, without the code that gRPC adds.
func messageOf(err error) string {
	if final, ok := errors.AsType[finalError](err); ok {
		err = final.error
	}
	return status.Convert(err).Message()
}

func isFinal(err error) bool {
	_, isMarked := errors.AsType[finalError](err)
	_, isUnreachable := errors.AsType[*cli.NoResponseError](err)
	return isMarked || isUnreachable || status.Code(err) == codes.PermissionDenied
}
