package e2e

import (
	"context"
	"fmt"
	"path/filepath"
	"testing"

	"github.com/cairndb/cairn/shard"
)

// The node at --host reaches all others, so only they can tell what fails.
func TestStatusReportsSymptomOfOtherNode(t *testing.T) {
	c := startWitnessed(t, 2, "")
	c.cut(c.copies[:1], c.copies[1:])
	c.awaitOutput("PROBLEM: db1: it cannot connect to the node at "+c.copies[1].addr, "status")
	c.heal()
	c.awaitOutput("No problems found", "status")
}

// warningStorage has a warning for each of its copies.
type warningStorage struct{ shard.Storage }

func (s warningStorage) Status(ctx context.Context, ids ...shard.ID) ([]shard.Status, error) {
	all, err := s.Storage.Status(ctx, ids...)
	for i := range all {
		all[i].Conditions = shard.Conditions{{Kind: "disk-space", Text: "the disk is almost full"}}
	}
	return all, err
}

func TestStatusReportsWarningsOfLargeGroup(t *testing.T) {
	addrs, socket := freeAddrs(t, 2), filepath.Join(shortDir(t), "agent")
	serveAgent(t, socket, addrs[1], func(s shard.Storage) shard.Storage { return warningStorage{s} })
	p := newProc(t, "db1", addrs[0], "--name", "db1", "--join", addrs[0], "--bootstrap-expect", "1",
		"--agent", fmt.Sprintf("group=orders,socket=%s,endpoint=%s", socket, addrs[1]))
	p.start()
	c := &cluster{t: t, procs: []*proc{p}}
	c.awaitOutput("exit 0", "shard-group create orders --shards 40 replicas=1 --wait")
	c.awaitOutput("(?s)orders/1 on db1: the disk is almost full.*orders on db1: 30 more warnings", "status -o json")
}
