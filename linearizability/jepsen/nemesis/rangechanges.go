package nemesis

import (
	"context"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// OfRanges split, merge and move ranges near the keys that clients use. On their own they must not disturb clients.
// With other nemeses, a node may fail at any step of a change.
func OfRanges() []Nemesis {
	return []Nemesis{
		{
			Name:  "splits",
			Class: rangeClass,
			About: "splits ranges next to keys in use",
			Needs: []cluster.Capability{cluster.Ranges},
			Begin: changeRanges(split),
		},
		{
			Name:  "splits-merges",
			Class: rangeClass,
			About: "splits and merges ranges next to keys in use",
			Needs: []cluster.Capability{cluster.Ranges},
			Begin: changeRanges(split, MergeRanges),
		},
		{
			Name:  "moves",
			Class: rangeClass,
			About: "moves random ranges to random nodes, and transfers leaderships",
			Begin: moveRanges,
		},
	}
}

const (
	// changeWorkers is the number of goroutines that change ranges. With only one, an unresponsive node would block all
	// changes.
	changeWorkers = 3
)

// changePause returns a worker's pause between changes, in which clients use the result. The clients of a virtual
// cluster send fewer requests.
func changePause(c *cluster.Cluster) time.Duration {
	if c.Machines != nil {
		return 400 * time.Millisecond
	}
	return 100 * time.Millisecond
}

// change splits or merges the range that contains a key.
type change func(ctx context.Context, cl clusterpb.ClusterClient, key []byte) (cluster.Changes, error)

func split(ctx context.Context, cl clusterpb.ClusterClient, key []byte) (cluster.Changes, error) {
	_, err := cl.SplitRange(ctx, &clusterpb.SplitRangeRequest{Keyspace: cluster.ManyRangesKeyspace, Key: key})
	return cluster.Changes{Splits: 1}, err
}

// MergeRanges requests one merge at a key of the keyspace with many ranges. It returns the change to count on success.
func MergeRanges(ctx context.Context, cl clusterpb.ClusterClient, key []byte) (cluster.Changes, error) {
	_, err := cl.MergeRange(ctx, &clusterpb.MergeRangeRequest{Keyspace: cluster.ManyRangesKeyspace, Key: key})
	return cluster.Changes{Merges: 1}, err
}

// changeRanges returns a nemesis that makes random changes of the given kinds. The heal waits for changes in progress.
func changeRanges(kinds ...change) BeginFunc {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		work := context.WithoutCancel(ctx) // the workers run until the heal
		stop := make(chan struct{})
		var wg sync.WaitGroup
		for range changeWorkers {
			r := base.NewRand(r.Uint64())
			wg.Go(func() {
				for cluster.SleepUnlessStopped(work, stop, changePause(c)) {
					changeOnce(work, c, kinds[r.Int63n(int64(len(kinds)))], r)
				}
			})
		}
		heal := func(context.Context) error {
			close(stop)
			wg.Wait()
			return nil
		}
		return fmt.Sprintf("%d workers change ranges next to keys in use", changeWorkers), heal, nil
	}
}

// changeOnce makes a change, and counts it.
func changeOnce(ctx context.Context, c *cluster.Cluster, do change, r *base.Rand) {
	key := c.RangeChanges.SplitKey(r)
	if len(key) == 0 {
		return
	}
	var outcome cluster.Changes
	node := c.RandomNode(r)
	err := c.CallNode(ctx, node, cluster.ChangeTimeout,
		func(ctx context.Context, cl clusterpb.ClusterClient) (err error) {
			outcome, err = do(ctx, cl, key)
			return err
		})
	switch status.Code(err) {
	case codes.OK:
	case codes.FailedPrecondition, codes.Aborted, codes.InvalidArgument:
		outcome = cluster.Changes{Refused: 1}
	default:
		outcome = cluster.Changes{Unanswered: 1}
	}
	c.RangeChanges.Add(outcome)
}
