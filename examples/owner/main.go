// Command owner shares 16 partitions among its processes. Usage: owner DIRECTORY ADDRESS [ALL ADDRESSES...]
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/cairndb/cairn"
	"github.com/cairndb/cairn/shard"
)

func work(ctx context.Context, o shard.Ownership) error {
	for tick := time.Tick(100 * time.Millisecond); o.Wait(ctx) == nil; <-tick {
		fmt.Println("working on partition", o.ID, "with token", o.Epoch)
		o.AddLoad(1)
	}
	return nil
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	jobs := []cairn.ShardGroup{{Name: "jobs", Shards: 16, Storage: shard.Owner(work)}}
	node, err := cairn.Start(ctx, cairn.Config{Store: os.Args[1], Listen: os.Args[2], Join: os.Args[3:], Shards: jobs})
	if err == nil {
		select {
		case err = <-node.Fatal():
		case <-ctx.Done():
			err = node.Stop(context.Background()) // hands the partitions over
		}
	}
	if err != nil {
		log.Fatal(err)
	}
}
