// Command shardkv runs one process of the sample database, or is a client of it.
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
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/internal/daemon"
	"github.com/cairndb/cairn/shard/agent"
)

const usage = `shardkv is a small database whose shards Cairn manages.

  shardkv serve --dir DIR --listen HOST:PORT --cairn HOST:PORT --join HOST:PORT,...   ` +
	`run one process, with a Cairn node in it
  shardkv serve --dir DIR --listen HOST:PORT --socket PATH                            ` +
	`run one process beside a Cairn node
  shardkv put KEY VALUE        write a key
  shardkv get KEY              read a key
  shardkv delete KEY           delete a key
  shardkv scan [FROM [TO]]     print the keys from FROM up to, but not including, TO, with their values
  shardkv load                 write continuously, and print the rate and the longest wait of each second
  shardkv load --hot 1m        write 400 keys a second, most of them in a hot spot that moves every minute
  shardkv verify               write 200 keys a second and read them back; each line of input prints a report

Create its shards first:  cairn shard-group create demo --shards 24
`

func main() {
	daemon.RouteGRPCLog()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, os.Args[1:]); err != nil {
		daemon.PrintError(os.Stderr, "shardkv", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, args []string) error {
	if len(args) == 0 {
		return errors.New("no command\n\n" + usage)
	}
	if args[0] == "help" || args[0] == "-h" || args[0] == "--help" {
		fmt.Print(usage)
		return nil
	}
	f := flag.NewFlagSet("shardkv "+args[0], flag.ExitOnError)
	f.Usage = func() { fmt.Fprint(os.Stderr, usage); f.PrintDefaults() }
	dir := f.String("dir", "shardkv-data", "serve: directory of the database and of Cairn")
	name := f.String("name", "", "serve: name of the node in the cluster")
	listen := f.String("listen", "127.0.0.1:7500", "serve: address for clients of the database")
	cairnAddr := f.String("cairn", "127.0.0.1:7400",
		"address of any Cairn node; for serve, the address on which the embedded node listens")
	advertise := f.String("advertise", "", "serve: address at which others reach --listen, if a proxy is between them")
	cairnAdvertise := f.String("cairn-advertise", "", "serve: the same for --cairn")
	join := f.String("join", "", "serve: addresses of the cluster's first Cairn nodes, this one included")
	locality := f.String("locality", "", "serve: location of the node, such as zone=a")
	replaceLost := f.Bool("replace-lost", false, "serve: retire the previous node at this address, whose store is lost")
	unsafe := f.Bool("unsafe-testing", false, "serve: let tests inject disk and clock faults into the node")
	insecure := f.Bool("insecure", false,
		"serve: run the node without TLS; otherwise, outside loopback, it needs $CAIRN_TOKEN")
	certs := f.String("certs", os.Getenv("CAIRN_CERTS"),
		"directory with the certificates for a secure cluster, from cairn user add")
	socket := f.String("socket", "",
		"serve: let the Cairn node of another process manage the shards, through this Unix socket; "+
			"--cairn, --join, --advertise and --group are unused")
	group := f.String("group", "demo", "name of the shard group")
	hot := f.Duration("hot", 0, "load: send most writes to a hot spot, which moves after this time")
	duration := f.Duration("for", 0, "load: stop after this time")
	if err := f.Parse(args[1:]); err != nil {
		return err
	}
	if args[0] == "serve" {
		log, stopLog := daemon.Start(slog.NewTextHandler(os.Stderr, nil)) // the database uses the default logger
		defer stopLog()
		manage := withNode(cairn.Config{
			Store:         filepath.Join(*dir, "cairn"),
			Name:          *name,
			Listen:        *cairnAddr,
			Advertise:     *cairnAdvertise,
			Join:          strings.FieldsFunc(*join, func(r rune) bool { return r == ',' }),
			Token:         os.Getenv("CAIRN_TOKEN"),
			Insecure:      *insecure,
			Locality:      *locality,
			ReplaceLost:   *replaceLost,
			UnsafeTesting: *unsafe,
			Logger:        log,
		}, *group, *advertise)
		if *socket != "" {
			manage = func(ctx context.Context, db *shardkv.DB, _ string) error { return agent.Serve(ctx, *socket, db) }
		}
		return serve(ctx, *listen, filepath.Join(*dir, "data"), manage)
	}
	c, err := connect(*cairnAddr, *certs)
	if err != nil {
		return err
	}
	defer c.Close()
	m, err := c.ShardMap(ctx, *group, "" /* cache */)
	if err != nil {
		return err
	}
	defer m.Close()
	kv := shardkv.NewClient(m)
	defer kv.Close()
	requestCtx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	switch {
	case args[0] == "put" && f.NArg() == 2:
		return kv.Put(requestCtx, f.Arg(0), []byte(f.Arg(1)))
	case args[0] == "get" && f.NArg() == 1:
		value, found, err := kv.Get(requestCtx, f.Arg(0))
		if err == nil && !found {
			err = errors.New("there is no such key")
		}
		if err == nil {
			fmt.Printf("%s\n", value)
		}
		return err
	case args[0] == "delete" && f.NArg() == 1:
		return kv.Delete(requestCtx, f.Arg(0))
	case args[0] == "scan" && f.NArg() <= 2:
		return scan(ctx, kv, f.Arg(0), f.Arg(1))
	case args[0] == "load" && f.NArg() == 0:
		return load(ctx, kv, *hot, *duration)
	case args[0] == "verify" && f.NArg() == 0:
		return verify(ctx, kv, os.Stdin, os.Stdout)
	}
	return fmt.Errorf("unknown command %q\n\n%s", strings.Join(args, " "), usage)
}

// scan prints the items with keys in [from, to).
func scan(ctx context.Context, kv *shardkv.Client, from, to string) error {
	for item, err := range kv.Scan(ctx, from, to) {
		if err != nil {
			return err
		}
		fmt.Printf("%s\t%s\n", item.Key, item.Value)
	}
	return nil
}

// connect returns a client of Cairn. certs is empty for an insecure cluster.
func connect(addresses, certs string) (_ *client.Client, err error) {
	cfg := client.Config{Endpoints: strings.Split(addresses, ",")}
	if certs != "" {
		cfg.Credentials, err = client.LoadCredentials(certs)
		if err != nil {
			return nil, err
		}
	}
	return client.New(cfg)
}

// serve runs the database until manage returns. manage connects the database to Cairn, through an embedded node or as a
// storage agent. If it returns errRestart, the process executes itself again.
func serve(
	ctx context.Context, listen, dir string, manage func(ctx context.Context, db *shardkv.DB, endpoint string) error,
) error {
	db, err := shardkv.Open(dir)
	if err != nil {
		return err
	}
	l, err := net.Listen("tcp", listen)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() { cancel(db.Serve(l)) }()
	switch err := manage(ctx, db, l.Addr().String()); {
	case errors.Is(err, errRestart):
		self, err := os.Executable()
		if err = cmp.Or(err, db.Close()); err != nil {
			return err
		}
		daemon.Flush(slog.Default())
		return syscall.Exec(self, os.Args, os.Environ())
	case err != nil && !errors.Is(err, context.Canceled):
		return err // the node may still be calling the database, so leave it open
	}
	return db.Close()
}

var errRestart = errors.New(`restart requested by "cairn restart"`)

// withNode lets a Cairn node in this process manage the shards.
func withNode(cfg cairn.Config, group, advertise string) func(context.Context, *shardkv.DB, string) error {
	return func(ctx context.Context, db *shardkv.DB, endpoint string) error {
		cfg.Shards = []cairn.ShardGroup{{Name: group, Endpoint: cmp.Or(advertise, endpoint), Storage: db}}
		ctx, stop := context.WithCancelCause(ctx)
		defer stop(nil)
		cfg.Restart = func() { stop(errRestart) }
		node, err := cairn.Start(ctx, cfg)
		if err != nil {
			return err
		}
		select {
		case err := <-node.Fatal():
			return err // Stop could block on a failed disk
		case <-ctx.Done():
		}
		if err := node.Stop(context.WithoutCancel(ctx)); err != nil || context.Cause(ctx) != errRestart {
			return err
		}
		return errRestart
	}
}
