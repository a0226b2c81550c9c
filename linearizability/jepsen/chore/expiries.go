package chore

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// dropAndAwaitRanges drops the keyspace, and waits until a node no longer reports its ranges.
func (m *mirror) dropAndAwaitRanges(ctx context.Context) error {
	c, node := m.cluster, m.cluster.RandomNode(m.rand)
	st, _ := c.Status(ctx, node) // if the node is down, the drop must still be tested
	i := slices.IndexFunc(st.GetRanges(), func(r *clusterpb.RangeEntry) bool { return r.Keyspace == m.kv.Name() })
	if err := m.drop(ctx); err != nil || i < 0 {
		return err
	}
	id := base.KeyspaceID(st.Ranges[i].Descriptor_.GetKeyspaceId())
	defer expectWithin(ctx, c, c.ScaleTimeout(4*promptly), "the ranges of a dropped keyspace disappear")()
	return cluster.Eventually(ctx, func(ctx context.Context) error {
		st, err := c.Status(ctx, node)
		if err == nil && len(cluster.DescriptorsOf(st, id)) > 0 {
			return fmt.Errorf("the dropped keyspace %s still has ranges", m.kv.Name())
		}
		return err
	})
}

// awaitExpiries is a finale, because its waits are long, and because a hold would obstruct the nemeses.
func awaitExpiries(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	return withMirror(ctx, c, r, cluster.OneIn(r, 2) /* single */, func(m *mirror) error {
		if err := m.putValue(ctx, "a", "old"); err != nil {
			return err
		}
		old, written := goclient.Query{Span: goclient.Key("a"), Revision: m.lastRevision}, time.Now()
		err := errors.Join(m.putValue(ctx, "a", "new"), awaitRevert(ctx, c, r), awaitHoldEnd(ctx, c, r),
			awaitTokenEnd(ctx, c, r))
		if err != nil || !slices.Contains(c.Config.Flags, "--auto-compaction-retention=1m") {
			return err
		}
		// Cairn keeps one period of history, and compacts once per period.
		cluster.Sleep(ctx, time.Until(written.Add(2*time.Minute+c.ScaleTimeout(4*promptly))))
		if _, err := m.kv.GetRange(ctx, old); !errors.Is(err, rpctypes.ErrCompacted) {
			return errors.Join(fmt.Errorf("revision %d is not compacted after two periods", old.Revision), err)
		}
		return nil
	})
}

// awaitRevert checks that a rollout with --ttl is undone.
func awaitRevert(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	const ttl = 5 * time.Second
	name, file := c.NewName("temporary"), c.NewPath("settings")
	if err := os.WriteFile(file, []byte("key: value\n"), 0o644); err != nil {
		return err
	}
	if _, err := c.RunCLI(ctx, r, "config set %s --file %s", name, file); err != nil {
		return err
	}
	op, _, err := followRollout(ctx, c, r, fmt.Sprint("config rollout ", name, " --stages 1 --ttl ", ttl))
	if err != nil || op.State != metapb.OperationState_OPERATION_STATE_DONE {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, ttl+c.ScaleTimeout(rolloutTimeout))
	defer cancel()
	return c.CallAny(ctx, func(ctx context.Context, cl clusterpb.ClusterClient) error { // retries until ctx ends
		list, err := cl.ListConfigs(ctx, &clusterpb.ListConfigsRequest{})
		inForce := func(d *metapb.Document) bool { return d.Name == name && d.Stable == op.Rollout.To }
		if slices.ContainsFunc(list.GetDocuments(), inForce) {
			return fmt.Errorf("the rollout of %s is not undone after its --ttl", name)
		}
		return err
	})
}

// awaitHoldEnd checks that the reservation of a node ends.
func awaitHoldEnd(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	const hold, settle = 5 * time.Second, 10 * time.Second
	var held struct {
		ID uint64 `json:"hold_op"`
	}
	err := c.RunCLIJSON(ctx, r, &held, "node safe-to-stop %s --hold %s", cluster.OneOf(r, c.Nodes...).Name, hold)
	if cluster.ExitCode(err) > cluster.ExitUsage { // it is not safe to stop the node
		return nil
	} else if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, hold+settle+c.ScaleTimeout(promptly))
	defer cancel()
	return cluster.OnlyError(c.WatchOperation(ctx, held.ID, cluster.OperationEnded))
}

// awaitTokenEnd checks that a join token expires, which depends on the wall clocks.
func awaitTokenEnd(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	const ttl = 3 * time.Second
	if !c.Config.Secure || c.ClocksMayBeWrong() {
		return nil
	}
	var token struct{ ID string }
	if err := c.RunCLIJSON(ctx, r, &token, "token create --ttl %s", ttl); err != nil {
		return err
	}
	cluster.Sleep(ctx, ttl+time.Second)
	valid, err := c.RunCLI(ctx, r, "token ls")
	if strings.Contains(valid, token.ID) {
		return wrongf("the join token %s is valid after its --ttl", token.ID)
	}
	return err
}
