package jepsen

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
)

// SmallDisks is the capability of a cluster whose stores are on file systems of smallDiskBytes.
const SmallDisks Capability = "small-disks"

const smallDiskBytes = 512 << 20

// smallDiskNemeses fill real file systems. No node may exit.
func smallDiskNemeses() []Nemesis {
	row := func(name, about string, begin BeginFunc) Nemesis {
		return Nemesis{Name: name, Class: diskClass, About: about, Needs: []Capability{SmallDisks}, Begin: begin}
	}
	return []Nemesis{
		row("disk-full-all", "another process fills all disks: only puts may be refused",
			fillAllDisks(false /* restart */)),
		row("disk-full-restart", "all nodes are killed, and start again on full disks",
			fillAllDisks(true /* restart */)),
	}
}

// mountSmallDisk moves the store of a new node to a new file system, if the configuration asks for that.
func (c *Cluster) mountSmallDisk(n *Node) error {
	if !c.Config.SmallDisks {
		return nil
	}
	disk := Tmpfs{n.Dir, smallDiskBytes}
	if err := os.Mkdir(disk.dir, 0o755); err != nil {
		return err
	}
	if err := disk.mount(0 /* flags */, disk.bytes); err != nil {
		return err
	}
	c.Disks = append(c.Disks, disk)
	n.Dir = filepath.Join(disk.dir, "store")
	n.Store = n.Dir
	return nil
}

func fillAllDisks(restart bool) BeginFunc {
	return func(ctx context.Context, c *Cluster, _ *base.Rand) (_ string, _ HealFunc, err error) {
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

func checkOnlyPutsAreRefused(ctx context.Context, c *Cluster) {
	ctx, cancel := c.WithTimeout(ctx, ChangeTimeout)
	defer cancel()
	key := []byte("full")
	check := func(ctx context.Context, k *NodeConn) error {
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
		if err := Eventually(ctx, func(ctx context.Context) error { return c.CallKV(ctx, n, check) }); err != nil {
			c.RecordViolation("full disks refuse only puts", "%s: %v", n.Name, err)
		}
	}
}
