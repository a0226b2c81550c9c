package shards

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net"
	"os"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/shard"
)

// repair kills a node, and times the replacement of its copies. The time excludes the failover and the wait for
// replace_after: it starts with the command that lowers that policy, and ends when all shards have their voters again.
func (m *cairnManager) repair(ctx context.Context, out *report.Block) error {
	db := m.db
	if err := db.fill(ctx, slices.Repeat([]int{db.shardBytes}, db.shards)); err != nil {
		return err
	}
	if err := db.settle(ctx); err != nil {
		return err
	}
	if err := m.cli(ctx, "policy", "set", fmt.Sprint("snapshot_rate=", db.copyRate)); err != nil {
		return err
	}
	victim := db.busiest()
	lostNode := db.routes.Route(db.ledBy(victim)[0]).Leader.Node
	db.kill(victim)
	if err := await(ctx, "the failover", func() bool { return len(db.ledBy(victim)) == 0 }); err != nil {
		return err
	}
	if err := db.settle(ctx); err != nil {
		return err
	}
	damaged := db.lackingCopies(lostNode)
	bySource := map[uint64]int{}
	for _, id := range damaged {
		bySource[db.routes.Route(id).Leader.Node]++
	}
	var took time.Duration
	err := db.underLoad(ctx, nil, out, func() error {
		start := time.Now()
		defer func() { took = time.Since(start) }()
		if err := m.cli(ctx, "policy", "set", "replace_after=1s"); err != nil {
			return err
		}
		return await(ctx, "the repair", func() bool { return len(db.lackingCopies(lostNode)) == 0 })
	})
	if err != nil {
		return err
	}
	survivors := len(db.processes)
	plain, err := copyPlainly(ctx, db.dir, survivors, len(damaged)*db.shardBytes/survivors, db.copyRate)
	mostFromOne := slices.Max(slices.Collect(maps.Values(bySource)))
	out.Add("copies", float64(len(damaged)))
	out.Add("copies/s", float64(len(damaged))/took.Seconds())
	out.Add("copies from one leader, max / mean", float64(mostFromOne*survivors)/float64(len(damaged)))
	out.Add("plain copying, s", plain.Seconds())
	out.Add("duration / plain copying", took.Seconds()/plain.Seconds())
	return errors.Join(err, m.cli(ctx, "policy", "set", "replace_after=default", "snapshot_rate=default"))
}

// lackingCopies returns the shards that have too few voters on other nodes than the lost one.
func (db *database) lackingCopies(lostNode uint64) (ids []shard.ID) {
	for id := range shard.ID(db.shards) {
		voters := 0
		for _, member := range db.routes.Route(id).Copies {
			if member.Voter && member.Node != lostNode {
				voters++
			}
		}
		if voters < copiesPerShard {
			ids = append(ids, id)
		}
	}
	return ids
}

// copyPlainly times what a repair has to do at the least. Each node sends its equal share of the bytes over TCP at the
// given rate in bytes per second, and a receiver writes them to a file in dir and syncs it.
func copyPlainly(ctx context.Context, dir string, nodes, bytesPerNode, rate int) (time.Duration, error) {
	start := time.Now()
	group, ctx := errgroup.WithContext(ctx)
	for range nodes {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return 0, err
		}
		context.AfterFunc(ctx, func() { _ = listener.Close() }) // ctx ends with the group
		group.Go(func() error { return sendPaced(ctx, listener.Addr().String(), bytesPerNode, rate) })
		group.Go(func() error { return receiveIntoFile(listener, dir) })
	}
	err := group.Wait()
	return time.Since(start), err
}

func sendPaced(ctx context.Context, address string, bytes, rate int) error {
	const partBytes = 256 << 10 // as in the sample database
	conn, err := net.Dial("tcp", address)
	if err != nil {
		return err
	}
	defer conn.Close()
	source, start := rand.NewChaCha8([32]byte{}), time.Now()
	for sent := 0; sent < bytes; sent += partBytes {
		due := start.Add(time.Duration(sent) * time.Second / time.Duration(rate))
		if err := load.Sleep(ctx, time.Until(due)); err != nil {
			return err
		}
		if _, err := io.CopyN(conn, source, int64(min(partBytes, bytes-sent))); err != nil {
			return err
		}
	}
	return nil
}

func receiveIntoFile(listener net.Listener, dir string) error {
	conn, err := listener.Accept()
	if err != nil {
		return err
	}
	defer conn.Close()
	file, err := os.CreateTemp(dir, "plain")
	if err != nil {
		return err
	}
	_, err = io.Copy(file, conn)
	return errors.Join(err, file.Sync(), file.Close(), os.Remove(file.Name()))
}
