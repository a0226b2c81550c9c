package e2e

import (
	"context"
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/agent"
)

// stuckFollower is a database whose Follow creates no copy, and does not return.
type stuckFollower struct {
	*shardkv.DB
	onFollow func()
}

func (db stuckFollower) Follow(ctx context.Context, _ shard.Copy) error {
	db.onFollow()
	<-ctx.Done()
	return ctx.Err()
}

// serveDatabase runs shardkv as an agent, and returns the function that stops it. If onFollow is set, the database is
// a stuckFollower.
func serveDatabase(t *testing.T, dir, socket, endpoint string, onFollow func()) (stop func()) {
	db, err := shardkv.Open(dir)
	mustDo(t, err)
	l, err := net.Listen("tcp", endpoint)
	mustDo(t, err)
	var storage shard.Storage = db
	if onFollow != nil {
		storage = stuckFollower{db, onFollow}
	}
	ctx, cancel := context.WithCancel(t.Context())
	served := make(chan error, 1)
	go func() { _ = db.Serve(l) }() // until Close
	go func() { served <- agent.Serve(ctx, socket, storage) }()
	stop = sync.OnceFunc(func() {
		cancel()
		mustDo(t, errors.Join(<-served, db.Close()))
	})
	t.Cleanup(stop)
	return stop
}

// The followers' nodes have recorded copies that their databases never created, so those copies count as lost.
func TestShardSurvivesCrashDuringItsCreation(t *testing.T) {
	needMachines(t)
	c := &cluster{t: t}
	free, sockets, following := freeAddrs(t, 6), shortDir(t), make(chan struct{}, 3)
	addrs, endpoints := free[:3], free[3:]
	var stops, restarts []func()
	for i, addr := range addrs {
		name := fmt.Sprint("db", i+1)
		dir, socket := dataDir(t), filepath.Join(sockets, name)
		onFollow := sync.OnceFunc(func() { following <- struct{}{} })
		stops = append(stops, serveDatabase(t, dir, socket, endpoints[i], onFollow))
		restarts = append(restarts, func() { serveDatabase(t, dir, socket, endpoints[i], nil /* onFollow */) })
		p := newProc(t, name, addr, "--name", name, "--bootstrap-expect", "3", "--join", strings.Join(addrs, ","),
			"--agent", fmt.Sprintf("group=orders,socket=%s,endpoint=%s", socket, endpoints[i]))
		p.start()
		c.procs = append(c.procs, p)
	}
	c.waitReplicated(3)
	c.awaitOutput(`(?s)(active.*){3}`, "node ls")
	c.wantOutput("exit 0", "shard-group create orders --shards 1")
	for range 2 {
		select {
		case <-following:
		case <-time.After(time.Minute):
			t.Fatal("a follower was not asked to create its copy")
		}
	}
	for i, p := range c.procs {
		p.kill()
		stops[i]()
	}
	for i, p := range c.procs {
		restarts[i]()
		p.start()
	}
	c.awaitOutput(`(?s)(caught up.*){2}`, "shard show orders/0")
	c.awaitOutput("No problems found", "status")
}
