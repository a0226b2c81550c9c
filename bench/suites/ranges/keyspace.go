// Package ranges measures keyspaces that have many ranges.
package ranges

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/suite"
)

const (
	valueBytes  = 128
	clientCount = 64

	// These policies keep the number of ranges constant.
	noLoadSplits = "split_load=off"
	noSizeSplits = "split_size=off"
)

// rangeCount is a number of ranges as a subject or case of a comparison.
type rangeCount int

func (n rangeCount) String() string {
	if n == 1 {
		return "1 range"
	}
	return fmt.Sprint(int(n), " ranges")
}

func (n rangeCount) keyspace() string { return fmt.Sprint("ranges-", int(n)) }

// startCairn starts a cluster, and sets policies of the form KEY=VALUE.
func startCairn(ctx context.Context, env *suite.Env, policies ...string) (*suite.Cluster, error) {
	c, err := env.Start(ctx, suite.Cairn, cluster.Config{})
	if err != nil {
		return nil, err
	}
	return c, c.CLI(ctx, nil, append([]string{"policy", "set"}, policies...)...)
}

// createKeyspace creates a keyspace, stores a dataset in it, and splits it into ranges with equally many keys.
func createKeyspace(ctx context.Context, c *suite.Cluster, name string, data load.Dataset, ranges int) error {
	log.Printf("%s: creating keyspace %s with %d keys", c, name, data.Keys)
	if _, err := c.Nodes[0].Admin().CreateKeyspace(ctx, &clusterpb.CreateKeyspaceRequest{Name: name}); err != nil {
		return err
	}
	if err := storeScattered(load.WithKeyspace(ctx, name), c, data); err != nil {
		return err
	}
	// Each pass halves all ranges, so that concurrent splits never affect the same range.
	const concurrentSplits = 4
	for stride := 1 << 30; stride > 0; stride /= 2 {
		var keys []int
		for boundary := stride; boundary < ranges; boundary += 2 * stride {
			keys = append(keys, boundary*data.Keys/ranges)
		}
		err := load.ForEach(ctx, len(keys), concurrentSplits, func(ctx context.Context, i int) error {
			return splitAt(ctx, c, name, keys[i])
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// storeScattered stores the batches of a dataset in random order, so that all ranges grow at once.
func storeScattered(ctx context.Context, c *suite.Cluster, data load.Dataset) error {
	const writers = 24
	batches := rand.New(rand.NewPCG(1, 1)).Perm(data.Batches())
	return load.ForEach(ctx, len(batches), writers, func(ctx context.Context, i int) error {
		return data.StoreBatch(ctx, c.Clients, batches[i])
	})
}

func splitAt(ctx context.Context, c *suite.Cluster, keyspace string, key int) error {
	request := &clusterpb.SplitRangeRequest{Keyspace: keyspace, Key: []byte(load.Key(key))}
	_, err := c.Nodes[0].Admin().SplitRange(ctx, request)
	return err
}
