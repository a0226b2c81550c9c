package e2e

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/ranges"
)

// listPages returns the shards of the group, which it reads from the first live node in pages of two.
func (c *resharded) listPages() (shards []*clusterpb.ShardStatus, total uint32) {
	conn, err := grpc.NewClient(c.alive()[0].addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	mustDo(c.t, err)
	defer conn.Close()
	for req := (&clusterpb.ListShardsRequest{Group: "orders", Limit: 2}); ; {
		resp, err := clusterpb.NewClusterClient(conn).ListShards(c.t.Context(), req)
		mustDo(c.t, err)
		shards, req.First = append(shards, resp.Shards...), resp.Next
		if resp.Next == 0 {
			return shards, resp.Group.Shards
		}
	}
}

// awaitShardIDs waits until the group has exactly these shards, each with three copies.
func (c *resharded) awaitShardIDs(want ...uint32) {
	c.t.Helper()
	c.eventually(time.Minute, func() error {
		var got []uint32
		shards, total := c.listPages()
		for _, st := range shards {
			got = append(got, st.Shard)
			if len(st.Copies) != 3 {
				return fmt.Errorf("got %d copies of %s, want 3", len(st.Copies), desc.Format(st.Descriptor_))
			}
		}
		if !slices.Equal(got, want) || int(total) != len(want) {
			return fmt.Errorf("got the shards %v and a total of %d, want %v", got, total, want)
		}
		return nil
	})
}

func TestPartitionedShardsAreFoundByID(t *testing.T) {
	c := startPartitioned(t, 4, "--partition hash --shards 4")
	c.must("shard split orders/1 --wait")
	c.must("shard split orders/4 --wait")
	c.must("shard merge orders/2 --wait")
	c.awaitShardIDs(0, 5, 6, 7, 8)
	for _, command := range []string{"shard show", "shard pause", "shard why", "policy show --shard"} {
		c.wantOutput("orders/4 was split into orders/6 and orders/7.*\nexit 1", command+" orders/4")
		c.wantOutput("orders/3 was merged into orders/8.*\nexit 1", command+" orders/3")
		c.wantOutput("no shard orders/9:.*\nexit 1", command+" orders/9")
		c.wantOutput("exit 0", command+" orders/7")
	}
	c.wantOutput("orders/7 .*paused", "shard ls orders")
	c.must("shard resume orders/7")
	c.wantOutput("its shards split and merge.*\nexit 1", "shard restore orders/7 --latest --dry-run")
	c.must("node decommission db4 --wait")
	c.awaitShardIDs(0, 5, 6, 7, 8)
	c.wantAllKeys()
	c.awaitOutput("exit 0", "debug check")
	c.restoreWithoutShards()

	c.must("shard-group drop orders --yes-delete-all-of orders --force")
	c.eventually(time.Minute, func() error {
		for _, s := range c.storages[:3] {
			if left, err := s.Status(t.Context()); err != nil || len(left) > 0 {
				return fmt.Errorf("got %d copies and the error %v after the drop", len(left), err)
			}
		}
		return nil
	})
	for flags, want := range map[string]string{
		"key --shards 2": "starts with one shard",
		"hash --shards 2 --replication self-electing": "cannot split its shards",
		"hash --shards 1 --follow pg:5432":            "cannot split",
	} {
		c.wantOutput(want+".*\nexit [12]", "shard-group create orders --partition "+flags)
	}
	c.must("shard-group create orders --partition key --wait")
	c.must("shard split orders/0 --key m --wait")
	c.awaitShardIDs(1, 2)
}

func TestPartitionedShardsInheritPolicies(t *testing.T) {
	c := startPartitioned(t, 4, "--partition key")
	c.must("policy set --keyspace orders constraints=-zone=db4")
	c.must("policy set --shard orders/0 constraints=-zone=db1")
	const withoutDB1, withoutDB4 = ` .*db[2-4],db[2-4],db[2-4]\b[^,]`, ` .*db[1-3],db[1-3],db[1-3]\b[^,]`
	c.awaitOutput("orders/0"+withoutDB1, "shard ls orders")
	c.awaitOutput("exit 0", "shard split orders/0 --key h --wait")
	c.must("shard split orders/2 --key p --wait")
	c.must("policy set --shard orders/3 constraints=-zone=db4")
	c.awaitOutput("orders/3"+withoutDB4, "shard ls orders")
	<-time.After(time.Minute) // long enough for the siblings to move
	for _, sibling := range []string{"orders/1", "orders/4"} {
		c.wantOutput("-zone=db1", "policy show --shard "+sibling)
		c.wantOutput(sibling+withoutDB1, "shard ls orders")
	}
	c.wantOutput("different policies.*\nexit 1", "shard merge orders/1 --dry-run")
	c.must("policy set --shard orders/3 constraints=-zone=db1")
	c.awaitOutput("orders/3"+withoutDB1, "shard ls orders")
	c.awaitOutput("exit 0", "shard merge orders/1 --wait")
	c.wantOutput("-zone=db1", "policy show --shard "+c.shardOf("a"))
	c.wantAllKeys()
}

// The move for a merge bypasses the scheduler, so it must give way to the work of operators.
func TestPartitionedMergeYieldsToDrain(t *testing.T) {
	c := startPartitioned(t, 4, "--partition key")
	c.must("shard split orders/0 --key x --wait")
	c.awaitOutput("exit 0", "shard move orders/1 --to db1,db2,db3 --leader db1 --wait")
	c.awaitOutput("exit 0", "shard move orders/2 --to db1,db2,db4 --leader db2 --wait")
	c.must("node cordon db3")
	c.wantOutput("db3, which is drained or cordoned.*\nexit 1", "shard merge orders/1")
	c.must("node uncordon db3")
	c.interrupt("shard merge orders/1 --wait", 2, "Follow", func() { c.must("node drain db2 --wait --timeout 20s") },
		"cancelled.*db2, which is drained")
	c.must("node uncordon db2")
	c.awaitShardIDs(1, 2)
	c.whileWriting(func() { c.must("shard merge orders/1 --wait") })
	c.wantOutput(`orders/4 .*db[1-3],db[1-3],db[1-3]`, "shard ls orders")
	c.wantAllKeys()
}

// Each attempt stops the leader, so the shard must get time to serve in between.
func TestFailedHandOverIsRepeatedAfterPause(t *testing.T) {
	c := startPartitioned(t, 3, "--partition key")
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db1")
	failures := make(chan time.Time, 4)
	c.storages[0].fault.Store(&storageFault{method: "Yield", before: func(context.Context) error {
		select {
		case failures <- time.Now():
			return errors.New("injected failure")
		default:
			return nil
		}
	}})
	c.must("shard move orders/0 --to db1,db2,db3 --leader db2 --wait")
	if len(failures) < cap(failures) {
		t.Fatalf("got %d failed hand-overs, want %d", len(failures), cap(failures))
	}
	for last := <-failures; len(failures) > 0; {
		next := <-failures
		if pause, want := next.Sub(last), 500*time.Millisecond; pause < want {
			t.Errorf("got the next hand-over %s after a failure, want at least %s", pause, want)
		}
		last = next
	}
	c.wantAllKeys()
}

// A silent node keeps the right shard frozen until the merge is abandoned, or until the shard has a new leader.
func TestPartitionedShardThawsPromptly(t *testing.T) {
	c := startPartitioned(t, 3, "--partition key")
	c.must("shard split orders/0 --key m --wait")
	silent, leader := c.procs[1], c.procs[2]
	for _, crash := range []bool{false, true} {
		c.awaitOutput("exit 0", "shard transfer orders/1 --to db3")
		c.awaitOutput("exit 0", "shard transfer orders/2 --to db3")
		called, release := c.storages[2].block("Yield")
		c.must("shard merge orders/1")
		<-called
		mustDo(t, silent.cmd.Process.Signal(syscall.SIGSTOP))
		release()
		limit := ranges.MergeConfirmTime + time.Second
		if crash {
			<-time.After(cutPause)
			leader.kill()
			mustDo(t, silent.cmd.Process.Signal(syscall.SIGCONT))
			limit = 2 * afterCrash // a failover, and then the writes of wantAllKeys
		}
		began := time.Now()
		c.wantAllKeys()
		wantWithin(t, fmt.Sprint("abandoned merge, crash=", crash), time.Since(began), limit)
		mustDo(t, silent.cmd.Process.Signal(syscall.SIGCONT))
	}
	c.eventually(time.Second, func() error {
		if !strings.Contains(c.procs[0].log.String()+silent.log.String(), "ended an interrupted merge") {
			return errors.New("no survivor has found the shard frozen")
		}
		return nil
	})
	leader.start()
	c.awaitOutput("exit 0", "shard merge orders/1 --wait")
	c.wantAllKeys()
}
