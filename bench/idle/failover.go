package main

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
)

const (
	// defaultRange is the range of the default keyspace. Those before it hold the metadata.
	defaultRange = 4
	// busyFor is longer than the effect of the preceding restart on the duration of support.
	busyFor = 6 * time.Second
)

// failover kills the node that leads the default keyspace, and waits until the others lead all ranges.
func (c *cluster) failover(ctx context.Context, row *Row) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	for end := time.Now().Add(busyFor); c.s.Busy && time.Now().Before(end); {
		_, err := pb.NewKVClient(c.conns[0]).Put(ctx, &pb.PutRequest{Key: []byte("busy")})
		if err := errors.Join(err, wait(ctx, 20*time.Millisecond)); err != nil {
			return err
		}
	}
	victim, err := c.awaitLeader(ctx, defaultRange)
	if err != nil {
		return err
	}
	s, err := c.status(ctx, victim)
	if err != nil {
		return err
	}
	row.Led = s.led
	start := time.Now()
	if err := c.kill(victim); err != nil {
		return err
	}
	for id := range uint64(defaultRange) {
		if _, err := c.awaitLeader(ctx, id+1); err != nil {
			return err
		}
	}
	row.Builtin = time.Since(start)
	err = c.waitFor(ctx, 2*time.Minute, func(sum summary) bool { return sum.led == row.Ranges+defaultRange })
	row.Failover = time.Since(start)
	return err
}

// awaitLeader waits until a running node leads a range, and returns that node.
func (c *cluster) awaitLeader(ctx context.Context, id uint64) (int, error) {
	for {
		for i, conn := range c.conns {
			if c.nodes[i].ProcessState != nil {
				continue
			}
			m, err := clusterpb.NewClusterClient(conn).NodeStatus(ctx, &clusterpb.NodeStatusRequest{Ranges: true, RangeId: id})
			if err != nil || len(m.Replicas) == 1 && m.Replicas[0].Leader {
				return i, err
			}
		}
		if err := wait(ctx, 5*time.Millisecond); err != nil {
			return 0, err
		}
	}
}
