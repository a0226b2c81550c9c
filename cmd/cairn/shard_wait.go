package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/desc"
)

const (
	// shardPollInterval is the interval at which commands ask whether shards serve. It is short compared with the
	// promotion of a database server.
	shardPollInterval = 50 * time.Millisecond
	// progressInterval is the minimum time between two lines that report why a command waits.
	progressInterval = 2 * time.Second
	// shardTransferTimeout covers the minute that a database may take to prepare a hand-over, and the hand-over itself.
	// With a shorter one, the command would report a failure, and the leader would change afterwards.
	shardTransferTimeout = 75 * time.Second
)

// shardWait waits for shards, and reports the reason whenever it changes.
type shardWait struct {
	client clusterpb.ClusterClient
	names  *cli.Directory
	stderr io.Writer

	reason     string    // the latest reason for waiting
	reported   string    // the reason that was printed last
	reportedAt time.Time // when it was printed; initially the start of the wait
}

func newShardWait(e cli.Env, cl clusterpb.ClusterClient, out printer) *shardWait {
	return &shardWait{client: cl, names: out.nodes, stderr: e.Err, reportedAt: time.Now()}
}

// awaitComplete waits until all shards of a group serve and have all their copies.
func (w *shardWait) awaitComplete(ctx context.Context, group string) error {
	req := &clusterpb.ListShardsRequest{Group: group, Limit: math.MaxUint32}
	ready := 0
	return w.poll(ctx, req, func(resp *clusterpb.ListShardsResponse) (string, bool) {
		for _, st := range resp.Shards {
			if reason := whyNotReady(st); reason != "" {
				req.First = st.Shard
				return fmt.Sprintf("%s (%d of %d shards are ready)", reason, ready, resp.Group.GetShards()), false
			}
			ready++
		}
		req.First = resp.Next
		return "", resp.Next == 0
	})
}

// transfer hands a shard over, and returns when it serves again. It fails if another copy serves then.
func (w *shardWait) transfer(
	ctx context.Context, name string, req *clusterpb.TransferRangeRequest,
) (*clusterpb.TransferRangeResponse, error) {
	reporting, stop := context.WithCancel(ctx)
	var reporter sync.WaitGroup
	reporter.Go(func() {
		select {
		case <-time.After(progressInterval):
			_, _ = w.awaitLeader(reporting, name, req.ToNode) // only prints progress; TransferRange decides the result
		case <-reporting.Done():
		}
	})
	resp, err := w.client.TransferRange(cli.WithoutNotices(ctx), req)
	stop()
	reporter.Wait()
	if err != nil {
		return nil, err
	}
	leader, err := w.awaitLeader(ctx, name, anyNode)
	if err == nil && leader != req.ToNode {
		return nil, fmt.Errorf("%s was handed over to %s, but %s leads it now: cairn events has the reason",
			name, w.names.Name(req.ToNode), w.names.Name(leader))
	}
	return resp, err
}

// anyNode makes awaitLeader accept a leader on any node.
const anyNode = 0

// awaitLeader waits until a shard serves clients on a node, and returns that node. That may be some time after Cairn
// has chosen the leader, because the database has to promote its copy.
func (w *shardWait) awaitLeader(ctx context.Context, name string, node uint64) (leader uint64, _ error) {
	group, n, err := findShard(ctx, w.client, name)
	if err != nil {
		return 0, err
	}
	req := &clusterpb.ListShardsRequest{Group: group, First: n, Limit: 1}
	err = w.poll(ctx, req, func(resp *clusterpb.ListShardsResponse) (string, bool) {
		leader = toShardView(resp.Shards[0]).Leader
		if leader != 0 && (node == anyNode || leader == node) {
			return "", true
		}
		return cmp.Or(whyNotReady(resp.Shards[0]), fmt.Sprintf("n%d has not handed over yet", leader)), false
	})
	return leader, err
}

// poll lists shards until check reports that the wait is over. Otherwise check returns the reason, or "" if unknown.
func (w *shardWait) poll(
	ctx context.Context, req *clusterpb.ListShardsRequest, check func(*clusterpb.ListShardsResponse) (string, bool),
) error {
	wait := cli.Wait{Interval: shardPollInterval}
	err := wait.Until(cli.WithoutNotices(ctx), func(ctx context.Context) (bool, error) {
		switch resp, err := w.client.ListShards(ctx, req); {
		case err == nil:
			reason, done := check(resp)
			if done {
				return true, nil
			}
			w.reason = cmp.Or(reason, w.reason)
		case req.Limit == 1 && status.Code(err) == codes.NotFound:
			return false, err // the shard has split or merged, or its group was dropped
		case ctx.Err() == nil: // the deadline of the command limits these failures
			w.reason = status.Convert(err).Message()
		}
		w.report(cli.ShardName(req.Group, req.First))
		return false, nil
	})
	if _, stopped := errors.AsType[*cli.StoppedError](err); stopped {
		return fmt.Errorf("%s is not ready yet: %s: see cairn shard show %[1]s",
			cli.ShardName(req.Group, req.First), cmp.Or(w.reason, "no answer"))
	}
	return err
}

// report prints the reason for waiting, if it has changed.
func (w *shardWait) report(name string) {
	if w.reason != w.reported && time.Since(w.reportedAt) > progressInterval {
		w.reported, w.reportedAt = w.reason, time.Now()
		fmt.Fprintf(w.stderr, "waiting for %s: %s\n", name, w.names.WithNames(w.reason))
	}
}

// whyNotReady returns why a shard does not serve, or why one of its copies has not caught up. It returns "" if the
// shard serves and all copies have caught up. It ignores observers. The text refers to nodes by ID, such as n3.
func whyNotReady(st *clusterpb.ShardStatus) string {
	v := toShardView(st)
	var reasons, silent []string
	switch {
	case st.Descriptor_ == nil:
		return "no node reports a copy"
	case v.Leader == 0 && missingMajority(st) != "":
		reasons = append(reasons, missingMajority(st))
	case v.Leader == 0 && v.Upstream == "":
		reasons = append(reasons, v.State)
	}
	for _, r := range st.Descriptor_.Replicas {
		report := copyOn(st, r.NodeId)
		switch c := toCopyView(st.Descriptor_, r, report, copyOn(st, v.Leader)); {
		case r.Kind == desc.Observer, c.State == "voting", v.Upstream != "" && c.State == "complete":
		case c.State == "caught up" && desc.OutOfSync(st.Descriptor_, r):
			reasons = append(reasons, fmt.Sprintf("n%d is not in sync yet", c.Node))
		case c.Node == v.Leader && c.Waiting == "", c.State == "caught up":
		case report == nil:
			silent = append(silent, fmt.Sprint("n", c.Node))
		case c.Waiting != "":
			reasons = append(reasons, fmt.Sprintf("n%d: %s", c.Node, oneLine(c.Waiting)))
		case v.Upstream != "":
			reasons = append(reasons, fmt.Sprintf("n%d has not copied %s yet", c.Node, v.Upstream))
			reasons = append(reasons, c.Warnings...) // such as a rejected password
		case v.Leader != 0 && c.Lag != nil:
			reasons = append(reasons, fmt.Sprintf("n%d lacks %s", c.Node, byteCount(*c.Lag)))
		case v.Leader != 0:
			reasons = append(reasons, fmt.Sprintf("n%d does not follow the leader yet", c.Node))
		}
	}
	if len(silent) > 0 {
		reasons = append(reasons, "no answer from "+strings.Join(silent, ", "))
	}
	return strings.Join(reasons, "; ")
}
