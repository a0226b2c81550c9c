// Command raftkv runs one process of the sample database on hashicorp/raft, or is a client of it.
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/raftkv"
)

const usage = `raftkv is a small database on hashicorp/raft, whose shards Cairn manages.

  raftkv serve --dir DIR --listen HOST:PORT --cairn HOST:PORT --join HOST:PORT,...   run a process, with a Cairn node
  raftkv put [--cairn HOST:PORT,...] KEY VALUE                                       write a key
  raftkv get [--cairn HOST:PORT,...] KEY                                             read a key

Create its shards first:  cairn shard-group create kv --shards 12 --replication self-electing`

// group is the name of the shard group.
const group = "kv"

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	err := errors.New(usage)
	if len(os.Args) > 1 && os.Args[1] == "serve" {
		err = serve(ctx, os.Args[2:])
	} else if len(os.Args) > 1 {
		err = request(ctx, os.Args[1], os.Args[2:])
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// serve runs the database and its Cairn node until ctx ends.
func serve(ctx context.Context, args []string) error {
	cfg := cairn.Config{Token: os.Getenv("CAIRN_TOKEN"), Logger: slog.Default()}
	f := flag.NewFlagSet("raftkv serve", flag.ExitOnError)
	dir := f.String("dir", "raftkv-data", "directory of the database and of Cairn")
	listen := f.String("listen", "127.0.0.1:7500", "address for the clients and the other processes of the database")
	join := f.String("join", "", "addresses of the cluster's first Cairn nodes")
	zone := f.String("zone", "", "zone of the machine; the copies of a shard are spread over the zones")
	groupName := f.String("group", group, "name of the shard group")
	f.StringVar(&cfg.Store, "store", "", "directory of Cairn, if it should not be below --dir")
	f.StringVar(&cfg.Listen, "cairn", "127.0.0.1:7400", "address of the Cairn node in this process")
	f.StringVar(&cfg.Name, "name", "", "name of the node in the cluster")
	f.BoolVar(&cfg.Insecure, "insecure", false, "run the node without TLS, and so without $CAIRN_TOKEN")
	f.BoolVar(&cfg.ReplaceLost, "replace-lost", false, "retire the previous node at this address, whose store is lost")
	if err := f.Parse(args); err != nil || f.NArg() > 0 {
		return errors.New(usage)
	}
	cfg.Store = cmp.Or(cfg.Store, filepath.Join(*dir, "cairn"))
	cfg.Join = strings.FieldsFunc(*join, func(r rune) bool { return r == ',' })
	if *zone != "" {
		cfg.Locality = "zone=" + *zone
	}

	l, err := net.Listen("tcp", *listen)
	if err != nil {
		return err
	}
	db, err := raftkv.Open(filepath.Join(*dir, "data"), l, os.Stderr)
	if err != nil {
		return err
	}
	cfg.Shards = []cairn.ShardGroup{{Name: *groupName, Endpoint: *listen, Raft: db}}
	node, err := cairn.Start(ctx, cfg)
	if err != nil {
		return err
	}
	select {
	case err := <-node.Fatal():
		return err // Stop could block on a failed disk
	case <-ctx.Done():
	}
	return errors.Join(node.Stop(context.WithoutCancel(ctx)), db.Close())
}

// request reads or writes one key.
func request(ctx context.Context, verb string, args []string) error {
	f := flag.NewFlagSet("raftkv "+verb, flag.ExitOnError)
	nodes := f.String("cairn", "127.0.0.1:7400", "addresses of some Cairn nodes")
	err := f.Parse(args)
	isPut, isGet := verb == "put" && f.NArg() == 2, verb == "get" && f.NArg() == 1
	if err != nil || !isPut && !isGet {
		return errors.New(usage)
	}
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	c, err := client.New(client.Config{Endpoints: strings.Split(*nodes, ",")})
	if err != nil {
		return err
	}
	defer c.Close()
	routes, err := c.ShardMap(ctx, group, "" /* cache */)
	if err != nil {
		return err
	}
	defer routes.Close()
	kv := raftkv.NewClient(routes)
	if isPut {
		return kv.Put(ctx, f.Arg(0), f.Arg(1))
	}
	value, err := kv.Get(ctx, f.Arg(0))
	if err == nil {
		fmt.Println(value)
	}
	return err
}
