package e2e

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/agentwire"
)

// keyOwners records the latest owner of 256 hashes, and checks that their owners follow one another.
type keyOwners struct {
	t      *testing.T
	mu     sync.Mutex
	latest [256]keyOwner
}

type keyOwner struct {
	node  string
	shard uint32
	epoch uint64
	until time.Time
}

// serve calls Own like a service in another language.
func (o *keyOwners) serve(ctx context.Context, name string, node clusterpb.ClusterClient) {
	for last := new(clusterpb.OwnResponse); ctx.Err() == nil; {
		sent := time.Now()
		req := &clusterpb.OwnRequest{Group: "jobs", Cursor: last.GetCursor(), Running: last.GetOwned()}
		resp, err := node.Own(ctx, req)
		last = resp
		if err != nil {
			<-time.After(time.Second)
		} else {
			o.record(name, resp, sent.Add(time.Duration(resp.LeaseMicros)*time.Microsecond))
		}
	}
}

func (o *keyOwners) record(node string, resp *clusterpb.OwnResponse, until time.Time) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for i := range o.latest {
		last, hash := &o.latest[i], []byte{byte(i), 7: 0}
		if last.node == node { // each response replaces the previous lease
			last.until = time.Time{}
		}
		for id, epoch := range resp.Leased {
			if !agentwire.DecodeSpan(resp.Spans[id]).Contains(hash) {
				continue
			}
			next := keyOwner{node, id, epoch, until}
			isNew := last.node != node || last.shard != id
			if time.Now().Before(last.until) || epoch < last.epoch || epoch == last.epoch && isNew {
				o.t.Errorf("hash %x: the owner %v follows %v", hash, next, *last)
			}
			*last = next
		}
	}
}

// await waits until the shards with a lease own the given numbers of hashes.
func (o *keyOwners) await(want string) {
	o.t.Helper()
	eventually(o.t, time.Minute, func() error {
		o.mu.Lock()
		defer o.mu.Unlock()
		got := map[uint32]int{}
		for _, owner := range o.latest {
			if time.Now().Before(owner.until) {
				got[owner.shard]++
			}
		}
		if fmt.Sprint(got) != "map["+want+"]" {
			return fmt.Errorf("got the hashes by shard %v, want %s", got, want)
		}
		return nil
	})
}

func TestOwnersInOtherProcessesSplitAndMerge(t *testing.T) {
	c, owners := startCluster(t, 3, "--owner", "group=jobs,shards=2,partition=hash"), &keyOwners{t: t}
	for _, p := range c.procs {
		conn, err := grpc.NewClient(p.addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
		mustDo(t, err)
		defer conn.Close()
		go owners.serve(t.Context(), p.name, clusterpb.NewClusterClient(conn))
	}
	c.wantOutput("exit 0", "policy set balance=off")
	owners.await("0:128 1:128")
	c.awaitOutput("exit 0", "shard split jobs/0 --wait")
	owners.await("1:128 2:64 3:64")
	c.wantOutput("exit 0", "shard merge jobs/3 --wait")
	owners.await("2:64 4:192")

	c.procs[2].term()
	owners.await("2:64 4:192")
	c.awaitOutput("exit 0", "shard split jobs/4 --wait")
	c.procs[2].start() // the number of shards differs from its flag now
	c.awaitOutput("(?s)(attached.*){3}", "shard-group show jobs")
	c.procs[0].kill()
	<-time.After(time.Second) // until its last lease has ended
	owners.await("2:64 5:96 6:96")

	p := c.procs[0]
	p.args[len(p.args)-1] = "group=jobs,shards=2"
	p.start()
	p.wait(time.Minute)
	mustDo(t, p.printed(0, "has another partition than this process expects"))
}
