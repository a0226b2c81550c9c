package nemesis

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// SmallDisks is the capability of a cluster whose stores are on file systems of smallDiskBytes.
const SmallDisks cluster.Capability = "small-disks"

// smallDiskNemeses fill real file systems. No node may exit.
func smallDiskNemeses() []Nemesis {
	row := func(name, about string, begin BeginFunc) Nemesis {
		return Nemesis{
			Name:  name,
			Class: diskClass,
			About: about,
			Needs: []cluster.Capability{SmallDisks},
			Begin: begin,
		}
	}
	return []Nemesis{
		row("disk-full-all", "another process fills all disks: only puts may be refused",
			fillAllDisks(false /* restart */)),
		row("disk-full-restart", "all nodes are killed, and start again on full disks",
			fillAllDisks(true /* restart */)),
	}
}

func fillAllDisks(restart bool) BeginFunc {
	return func(ctx context.Context, c *cluster.Cluster, _ *base.Rand) (_ string, _ HealFunc, err error) {
		heal := func(context.Context) (err error) {
			for i := range c.Nodes {
				err = errors.Join(err, c.Disks[i].Free())
			}
			return err
		}
		for i := range c.Nodes {
			if restart {
				err = errors.Join(err, c.Kill(i))
			}
			err = errors.Join(err, c.Disks[i].AllocateRest())
		}
		if restart {
			for i := range c.Nodes {
				err = errors.Join(err, c.Restart(ctx, i))
			}
		}
		if err == nil && c.IsOnlyNemesis() {
			checkOnlyPutsAreRefused(ctx, c)
		}
		return "filled all disks", heal, err
	}
}

func checkOnlyPutsAreRefused(ctx context.Context, c *cluster.Cluster) {
	ctx, cancel := c.WithTimeout(ctx, cluster.ChangeTimeout)
	defer cancel()
	key := []byte("full")
	check := func(ctx context.Context, k *cluster.NodeConn) error {
		for req, want := range map[proto.Message]error{
			&pb.PutRequest{Key: key}:         rpctypes.ErrGRPCNoSpace,
			&pb.RangeRequest{Key: key}:       nil,
			&pb.DeleteRangeRequest{Key: key}: nil,
		} {
			if _, err := k.Call(ctx, req); !errors.Is(err, want) {
				return fmt.Errorf("%T: got %v, want %v", req, err, want)
			}
		}
		return nil
	}
	for _, n := range c.Nodes {
		attempt := func(ctx context.Context) error { return c.CallKV(ctx, n, check) }
		if err := cluster.Eventually(ctx, attempt); err != nil {
			c.RecordViolation("full disks refuse only puts", "%s: %v", n.Name, err)
		}
	}
}
