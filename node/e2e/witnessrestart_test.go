package e2e

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/linearizability/virtual"
	"github.com/cairndb/cairn/shard"
)

func TestWitnessedClusterRestartsInAnyOrder(t *testing.T) {
	c := startWitnessed(t, 2, "")
	for _, stop := range []func(*proc){
		func(p *proc) { p.term() },
		func(p *proc) { c.machines[p].LosePower() },
	} {
		for _, order := range [][]int{{0, 1, 2}, {0, 2, 1}, {1, 0, 2}, {1, 2, 0}, {2, 0, 1}, {2, 1, 0}} {
			var stopping sync.WaitGroup
			for _, p := range c.procs {
				stopping.Go(func() { stop(p); <-p.done })
			}
			c.put(time.Second)
			stopping.Wait()
			for _, i := range order {
				c.put(20 * time.Second) // whichever nodes run may acknowledge a write, but must not lose it
				c.procs[i].start()
			}
			started := time.Now()
			c.wantWrites("all nodes are back", true)
			wantWithin(t, fmt.Sprint("start in the order ", order), time.Since(started), afterSilence)
			c.heal()
			c.wantNoLoss()
		}
	}
}

// With min_copies=2, a stopped copy stays in the set, so nothing in the descriptor tells that its data is old.
func TestWitnessedCopyFromBackupDoesNotLead(t *testing.T) {
	c := startWitnessed(t, 2, "min_copies=2")
	for _, p := range c.copies {
		data, backup := filepath.Join(p.store, "data"), filepath.Join(p.store, "backup")
		p.kill()
		mustDo(t, os.CopyFS(backup, os.DirFS(data)))
		c.heal()
		c.wantWrites("after the backup", true)
		c.copies[0].kill()
		c.copies[1].kill()
		mustDo(t, errors.Join(os.RemoveAll(data), os.Rename(backup, data)))
		c.copies[0].start()
		c.copies[1].start()
		c.wantWrites("after the restore of "+p.name, true)
		c.wantNoLoss()
	}
}

func TestWitnessedFlappingStandbyRarelyDelaysWrites(t *testing.T) {
	const flaps, maxDelays = 30, 10
	c := startWitnessed(t, 2, "")
	link, delays := c.machines[c.copies[0]].LinkTo(c.machines[c.copies[1]]), 0
	for i := range 2 * flaps {
		link.Port = virtual.PortRule{Number: databasePort, Cut: i%2 == 0}
		for end := time.Now().Add(1500 * time.Millisecond); time.Now().
			Before(end); <-time.After(100 * time.Millisecond) {
			start := time.Now()
			if !c.put(afterCrash) {
				t.Fatalf("a write has waited for more than %s", afterCrash)
			}
			if time.Since(start) > unnoticed {
				delays++
			}
		}
	}
	if delays == 0 || delays > maxDelays {
		t.Errorf("%d failures have delayed writes %d times, want 1 to %d", flaps, delays, maxDelays)
	}
	c.heal()
	c.wantNoLoss()
}

// Each node has leaders, standbys and witnesses, and all shards are hibernated when it fails.
func TestManyWitnessedShardsShareNodes(t *testing.T) {
	const shards = 60
	c := startTopology(t, "db1 zone=a", "db2 zone=b", "db3 zone=c")
	c.wantOutput("exit 0", fmt.Sprintf("shard-group create orders --shards %d witnesses=1 --wait", shards))
	routes, err := c.cairnClient(client.Config{}).ShardMap(t.Context(), "orders", "")
	mustDo(t, err)
	defer routes.Close()
	kv := shardkv.NewClient(routes)
	defer kv.Close()
	for round, p := range c.procs {
		<-time.After(2 * time.Minute)
		p.kill()
		<-time.After(afterSilence)
		for id := range shard.ID(shards) {
			ctx, cancel := context.WithTimeout(t.Context(), unnoticed)
			_, putErr := kv.Do(ctx, id, &kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte(p.name)}}})
			read, err := kv.Do(ctx, id, &kvpb.Txn{ReadFrom: []byte("a"), ReadTo: []byte("z")})
			cancel()
			if err := errors.Join(putErr, err); err != nil || len(read.Items) != round+1 {
				t.Fatalf("shard %d without %s: got %v and %v, want %d keys", id, p.name, read, err, round+1)
			}
		}
		p.start()
		c.awaitOutput("No problems found", "status")
	}
	if events := c.cairn("events", "--kind", "copy-deleted"); strings.Contains(events, "orders/") {
		t.Errorf("copies have moved:\n%s", events)
	}
}

// A copy dies during the swap that moves the leader's copy away, and min_copies keeps it in the set.
func TestWitnessedSwapEndsDespiteMinCopies(t *testing.T) {
	c := startWitnessed(t, 2, "min_copies=2")
	c.addNode("db3", "a")
	c.addNode("db4", "b")
	c.awaitOutput(`(?s)(active.*){5}`, "node ls")
	c.wantOutput("exit 0", "policy set replace_after=10s failed_share=100% failed_tier=none")
	c.awaitLayout("sys", "db1 db2 db3 db4 w1")
	c.wantWrites("before the move", true)
	for _, p := range c.procs[2:] { // the swap must last long enough to be seen
		c.machines[c.copies[0]].LinkTo(c.machines[p]).Delay = 100 * time.Millisecond
	}
	c.wantOutput("exit 0", "shard move orders/0 --to db2,db3,w1")
	c.awaitLayout("orders", "db1:moving db2 db3:moving w1:witness")
	c.copies[1].kill()
	c.awaitLayout("orders", `db[13] db4 w1:witness`)
	c.wantWrites("after the repair", true)
	c.wantNoLoss()
}
