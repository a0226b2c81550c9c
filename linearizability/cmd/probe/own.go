package main

import (
	"bytes"
	"context"
	"flag"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn"
	"github.com/cairndb/cairn/shard"
)

// owner is the behavior of the owner's function.
type owner struct {
	every, linger time.Duration
	flaw, hot     string
	keys          string
}

// runOwn is the command "probe own".
func runOwn(ctx context.Context, log *slog.Logger, args []string) error {
	var p owner
	cfg := cairn.Config{Logger: log, Token: os.Getenv("CAIRN_TOKEN")}
	f := flag.NewFlagSet("probe own", flag.ExitOnError)
	f.StringVar(&cfg.Store, "store", "", "directory of the node")
	f.StringVar(&cfg.Name, "name", "", "name of the node")
	f.StringVar(&cfg.Listen, "listen", "", "address of the node")
	join := f.String("join", "", "addresses of the first nodes")
	shards := f.Int("shards", 20, "number of shards")
	f.DurationVar(&p.every, "every", 50*time.Millisecond, "interval between two actions on a shard")
	f.DurationVar(&p.linger, "linger", 0, "time that the function needs to return")
	f.StringVar(&p.flaw, "flaw", "", "what the function does for shard 0: panic, return or ignore")
	f.StringVar(&p.hot, "hot", "", "file that lists the shards with a high load")
	f.StringVar(&p.keys, "keys", "", "file with a key for each unit of load; the group is then partitioned by hash")
	if err := f.Parse(args); err != nil {
		return err
	}
	cfg.Join, cfg.Insecure = strings.Split(*join, ","), cfg.Token == ""
	cfg.Shards = []cairn.ShardGroup{{Name: "jobs", Shards: *shards, Storage: shard.Owner(p.own)}}
	if p.keys != "" {
		cfg.Shards[0].Partition = shard.ByHash
	}
	node, err := cairn.Start(ctx, cfg)
	if err != nil {
		return err
	}
	log.Info("the probe is ready")
	select {
	case err := <-node.Fatal():
		return err
	case <-ctx.Done():
		return node.Stop(context.Background())
	}
}

func (p *owner) own(ctx context.Context, o shard.Ownership) error {
	record := func(what string, at time.Time) { fmt.Println("owner", what, o.ID, o.Epoch, at.UnixNano()) }
	act := func() {
		// The lease was valid before the call, and is valid after the clock is read. So no pause can falsify a record.
		if at := time.Now(); o.Held() {
			record("acts", at)
			o.AddLoad(p.load(o))
		}
	}
	act()
	switch {
	case o.ID != 0:
	case p.flaw == "panic":
		panic("a planted flaw")
	case p.flaw == "return":
		return nil
	case p.flaw == "ignore":
		ctx = context.WithoutCancel(ctx)
	}
	for {
		select {
		case <-time.After(p.every):
			act()
		case <-ctx.Done():
			record("cancelled", time.Now())
			<-time.After(p.linger)
			record("returns", time.Now())
			return nil
		}
	}
}

func (p *owner) load(o shard.Ownership) uint64 {
	if p.keys != "" {
		list, _ := os.ReadFile(p.keys) // a missing file means no load
		isForeign := func(key []byte) bool { return !o.Span.Contains(shard.ByHash.RoutingKey(key)) }
		return uint64(len(slices.DeleteFunc(bytes.Fields(list), isForeign)))
	}
	if p.hot != "" {
		if list, _ := os.ReadFile(p.hot); slices.Contains(strings.Fields(string(list)), fmt.Sprint(o.ID)) {
			return 20
		}
	}
	return 1
}
