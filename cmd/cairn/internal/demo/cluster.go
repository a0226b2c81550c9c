package demo

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/node"
	"github.com/cairndb/cairn/node/membership"
)

func runCluster(ctx context.Context, out io.Writer, logger *slog.Logger, count int, keyspace string) (err error) {
	dir, err := os.MkdirTemp("", "cairn-demo-")
	if err != nil {
		return fmt.Errorf("demo: create directory for the stores: %w", err)
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	listeners, err := listenForNodes(count)
	if err != nil {
		return fmt.Errorf("demo: listen: %w", err)
	}
	var addresses []string
	for _, l := range listeners {
		addresses = append(addresses, l.Addr().String())
	}
	var keyspaceAddresses []string // addresses for clients of the keyspace
	if keyspace != "" {
		if keyspaceAddresses, err = freeport.Reserve(count); err != nil {
			return fmt.Errorf("demo: find free ports: %w", err)
		}
	}
	d := &cluster{fatal: make(chan error, count)}
	defer func() { err = errors.Join(err, d.stop()) }()
	ctx, cancel := context.WithCancel(ctx) // ends the goroutines that wait for fatal errors, before the nodes stop
	defer cancel()
	for i, a := range addresses {
		cfg := node.Config{
			StoreDir:        filepath.Join(dir, "n"+strconv.Itoa(i+1)),
			Name:            "demo" + strconv.Itoa(i+1),
			Listener:        listeners[i],
			Listen:          a,
			Advertise:       a,
			Join:            addresses,
			BootstrapExpect: count,
			Version:         cli.Version,
			Logger:          logger.With("node", "demo"+strconv.Itoa(i+1)),
		}
		if keyspace != "" {
			cfg.ListenKeyspace = map[string]string{keyspace: keyspaceAddresses[i]}
		}
		if err := d.start(ctx, cfg); err != nil {
			return fmt.Errorf("demo: %w", err)
		}
	}
	for _, n := range d.nodes {
		select {
		case <-n.Ready():
		case err := <-d.fatal:
			return fmt.Errorf("demo: %w", err)
		case <-ctx.Done():
			return nil // interrupted during startup
		}
	}
	if err := printUsage(out, addresses, keyspace, keyspaceAddresses); err != nil {
		return err
	}
	select {
	case err := <-d.fatal:
		return fmt.Errorf("demo: %w", err)
	case <-ctx.Done():
		_, err := fmt.Fprintln(out, "\nstopping the nodes, and deleting their stores")
		return err
	}
}

// cluster is a cluster in one process.
type cluster struct {
	nodes []*node.Node
	fatal chan error // has capacity for one error per node
}

func (d *cluster) start(ctx context.Context, cfg node.Config) error {
	n, err := node.New(cfg)
	if err != nil {
		return err
	}
	if err := n.Start(ctx); err != nil {
		return err
	}
	d.nodes = append(d.nodes, n)
	go func() {
		select {
		case err := <-n.Fatal():
			d.fatal <- err
		case <-ctx.Done():
		}
	}()
	return nil
}

// stop stops all nodes concurrently.
func (d *cluster) stop() error {
	errs := make([]error, len(d.nodes))
	var wg sync.WaitGroup
	for i, n := range d.nodes {
		wg.Go(func() { errs[i] = n.Stop(context.Background()) })
	}
	wg.Wait()
	return errors.Join(errs...)
}

// listenForNodes listens on n consecutive ports from the default port, so that the tools find the demo without --host.
// If one of them is in use, it listens on arbitrary ports. A node closes its listener; listeners of nodes that were not
// started are closed when the process ends.
func listenForNodes(n int) ([]net.Listener, error) {
	first, _ := strconv.Atoi(membership.DefaultPort)
	var addresses []string
	for i := range n {
		addresses = append(addresses, fmt.Sprint("127.0.0.1:", first+i))
	}
	if listeners, err := listenAll(addresses); err == nil {
		return listeners, nil
	}
	addresses, err := freeport.Reserve(n)
	if err != nil {
		return nil, err
	}
	return listenAll(addresses)
}

// listenAll listens on all addresses, or on none.
func listenAll(addresses []string) (listeners []net.Listener, err error) {
	for _, address := range addresses {
		l, err := net.Listen("tcp", address)
		if err != nil {
			for _, l := range listeners {
				_ = l.Close() // no connection was accepted
			}
			return nil, err
		}
		listeners = append(listeners, l)
	}
	return listeners, nil
}

// commandPaths returns the commands that run this binary and etcdctl in the user's shell. arg0 is the path with which
// this binary was started. etcdctl is taken from the same directory if it exists there, and otherwise from the PATH.
func commandPaths(arg0 string) (cairn, etcdctl string) {
	dir, _ := filepath.Split(arg0) // keeps a leading "./"
	if _, err := os.Stat(dir + "etcdctl"); dir == "" || err != nil {
		return arg0, "etcdctl" // from the PATH
	}
	return arg0, dir + "etcdctl"
}

// etcdctlHint returns a remark for the line above the commands of etcdctl, if the shell would not find that program.
func etcdctlHint(etcdctl string) string {
	if _, err := exec.LookPath(etcdctl); err == nil {
		return ""
	}
	return " (first install etcdctl, or run: make etcdctl && PATH=$PWD/bin:$PATH)"
}

// printUsage prints the addresses of the demo, and commands to try.
func printUsage(w io.Writer, addresses []string, keyspace string, keyspaceAddresses []string) error {
	cairn, etcdctl := commandPaths(os.Args[0])
	host := hostFlag(addresses[0])
	var b strings.Builder
	fmt.Fprintf(&b, "A cluster of %s is running at:\n  %s\n",
		cli.Plural(len(addresses), "node", "nodes"), strings.Join(addresses, "\n  "))
	if len(keyspaceAddresses) > 0 {
		fmt.Fprintf(&b, "Addresses for clients of the keyspace %s, which you have to create first:\n  %s\n",
			keyspace, strings.Join(keyspaceAddresses, "\n  "))
	}
	fmt.Fprintf(&b, `Press Ctrl-C to stop it and delete its stores.

Show its state, in a browser or here:
  http://%[5]s/
  %[1]s status --ranges%[2]s

Use it like etcd%[6]s:
  export ETCDCTL_ENDPOINTS=%[4]s
  %[3]s put greeting hello
  %[3]s get greeting
  %[3]s member list -w table
`, cairn, host, etcdctl, strings.Join(addresses, ","), addresses[0], etcdctlHint(etcdctl))
	if len(keyspaceAddresses) > 0 {
		fmt.Fprintf(&b, `
Create and use a keyspace that is split into ranges as it grows:
  %[1]s keyspace create %[2]s --sharded%[3]s
  ETCDCTL_ENDPOINTS=%[5]s %[4]s put greeting hello
  %[1]s range ls --keyspace %[2]s%[3]s
`, cairn, keyspace, host, etcdctl, strings.Join(keyspaceAddresses, ","))
	}
	_, err := io.WriteString(w, b.String())
	return err
}
