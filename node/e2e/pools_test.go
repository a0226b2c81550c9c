package e2e

import (
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// The storage does not guard its disk, so the node must notice that something else has taken the room.
func TestArrivingCopyIsAbandonedWhenItsDiskFills(t *testing.T) {
	needMachines(t)
	c := startSites(t, 4, 1, false)
	c.wantOutput("exit 0", "policy set balance=off snapshot_rate=1MiB")
	routes, err := c.cairnClient(client.Config{}).ShardMap(t.Context(), "orders", "")
	mustDo(t, err)
	defer routes.Close()
	kv, noise := shardkv.NewClient(routes), rand.NewChaCha8([32]byte{})
	defer kv.Close()
	for i := range 1100 { // more than the log keeps, so the copy is a snapshot, which takes half a minute
		item := &kvpb.Item{Key: fmt.Append(nil, i), Value: make([]byte, 28<<10)}
		_, _ = noise.Read(item.Value) // never fails
		_, err := kv.Do(t.Context(), 0, &kvpb.Txn{Puts: []*kvpb.Item{item}})
		mustDo(t, err)
	}
	holds := func(p *proc) bool { return strings.Contains(c.cairn("shard", "ls", "orders"), p.name) }
	var spare *proc
	var holders []string
	for _, p := range c.procs {
		if holds(p) {
			holders = append(holders, p.name)
		} else {
			spare = p
		}
	}
	awaitCopy := func(want bool) {
		t.Helper()
		c.eventually(time.Minute, func() error {
			if got := holds(spare); got != want {
				return fmt.Errorf("got that %s has a copy: %t, want %t", spare.name, got, want)
			}
			return nil
		})
	}
	c.awaitOutput("30 MiB", "shard ls orders")
	c.awaitOutput("exit 0", fmt.Sprintf("shard move orders/0 --yes --to %s,%s,%s", holders[0], holders[1], spare.name))
	awaitCopy(true)
	c.machines[spare].ReportFreeSpace(5 << 29) // 96 % are used, which is too little for shedding
	awaitCopy(false)
	c.machines[spare].ReportFreeSpace(0)
	c.awaitOutput("refused the copy: it would use up the disk space for the store and orders data",
		"shard why orders/0")
}

func TestStorageWithOnlyRequiredMethodsIsNotMeasured(t *testing.T) {
	addrs, socket := freeAddrs(t, 2), filepath.Join(shortDir(t), "agent")
	serveAgent(t, socket, addrs[1], func(s shard.Storage) shard.Storage { return struct{ shard.Storage }{s} })
	p := newProc(t, "db1", addrs[0], "--name", "db1", "--join", addrs[0], "--bootstrap-expect", "1",
		"--agent", fmt.Sprintf("group=orders,socket=%s,endpoint=%s", socket, addrs[1]))
	p.start()
	c := &cluster{t: t, procs: []*proc{p}}
	c.awaitOutput("exit 0", "shard-group create orders --shards 1 replicas=1 --wait")
	c.awaitOutput("(?s)the store.*not measured +- +- +orders", "node ls --pools")
}

// The reports reach the scheduler seconds after a shard has grown. The storage does not refuse the copy itself, because
// gigabytes of its disk are free.
func TestShardThatHasJustGrownIsNotCopiedToNodeWithoutRoom(t *testing.T) {
	needMachines(t)
	c := startSites(t, 4, 1, false)
	c.wantOutput("exit 0", "policy set balance=off")
	var spare *proc
	var holders []string
	for _, p := range c.procs {
		if strings.Contains(c.cairn("shard", "ls", "orders"), p.name) {
			holders = append(holders, p.name)
		} else {
			spare = p
		}
	}
	c.machines[spare].ReportFreeSpace(64<<30/10 + 4<<20) // new copies must leave a tenth of the disk free
	c.awaitOutput(spare.name+`.* [34](\.\d+)? MiB`, "node ls --pools")
	routes, err := c.cairnClient(client.Config{}).ShardMap(t.Context(), "orders", "")
	mustDo(t, err)
	defer routes.Close()
	kv := shardkv.NewClient(routes)
	defer kv.Close()
	resize := func(bytes int) {
		for i := range 8 {
			mustDo(t, kv.Put(t.Context(), fmt.Sprint(i), make([]byte, bytes/8)))
		}
	}
	// Wait for a report, so that the next one is seconds away.
	resize(4 << 20)
	c.awaitOutput("too little disk space", "shard why orders/0")
	resize(0)
	c.awaitOutput(`has enough room +-`, "shard why orders/0")
	resize(4 << 20)
	c.wantOutput("exit 0", fmt.Sprintf("shard move orders/0 --yes --to %s,%s,%s", holders[0], holders[1], spare.name))
	for end := time.Now().Add(10 * time.Second); time.Now().Before(end); <-time.After(100 * time.Millisecond) {
		if got := c.cairn("shard", "ls", "orders"); strings.Contains(got, spare.name) {
			t.Fatalf("got a copy on %s, which has no room for it:\n%s", spare.name, got)
		}
	}
	c.wantOutput("too little disk space", "shard why orders/0")
	c.wantOutput("abandoned.* has too little disk space", "events --all --shard orders/0")
}
