package demo

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

const playUsage = `A database with %[1]d shards is running in %[2]s. Each process has a Cairn node:
  %[3]s
Clients write 200 keys a second, and check that no acknowledged write is lost.
Press Ctrl-C to stop the demo and delete its data.

Watch it in a browser, or in a second terminal:
  http://%[4]s/
  %[5]s status%[6]s

Then make trouble, and see below how Cairn moves the copies:
  %[5]s demo add               # a new node takes over its share
  %[5]s demo kill              # other nodes take over from the busiest, until it restarts after %[7]s
  %[5]s demo kill --for-good   # other nodes rebuild its copies
  %[5]s demo cut c             # the network loses the zone c
  %[5]s demo heal              # and gets it back

So that repairs start within seconds, the demo has set %[8]s.
By default, Cairn waits 5 minutes for a node to return.
`

// watch runs a load, and prints the placement and what the clients notice. It ends with ctx, or when a write is lost.
func (d *embedded) watch(ctx context.Context, out io.Writer) error {
	if err := d.createShards(ctx, &metapb.ShardGroup{Shards: shardCount}); err != nil {
		return err
	}
	clients, err := d.startLoad()
	if err != nil {
		return err
	}
	defer clients.stop()
	cairn, _ := commandPaths(os.Args[0])
	addresses := addressesOf(d.list(anyProcess))
	fmt.Fprintf(out, playUsage, shardCount, cli.Plural(len(addresses), "process", "processes"),
		strings.Join(addresses, " "), addresses[0], cairn, hostFlag(addresses[0]), restartDelay, repairPolicy)

	t := &table{out: out, d: d.database, began: time.Now()}
	var total report
	for checkedAt := time.Now(); ctx.Err() == nil && len(total.Lost) == 0; {
		if p, err := d.observe(ctx); err == nil { // otherwise the next round asks another node
			t.show(p, false /* isFinal */)
		}
		if time.Since(checkedAt) >= reportInterval {
			r, err := checkBriefly(ctx, clients)
			if err != nil && !errors.Is(err, errNoReport) {
				return err
			}
			if r.Failed > 0 || r.LongestPause >= noticeablePause {
				t.note("clients: %s", &r)
			}
			total.add(r)
			checkedAt = time.Now()
		}
		select {
		case <-time.After(time.Second):
		case <-ctx.Done():
		}
	}
	last, cancel := context.WithTimeout(context.WithoutCancel(ctx), lastReportTimeout)
	defer cancel()
	r, err := clients.check(last)
	total.add(r)
	fmt.Fprintf(out, "\nclients in total: %s\n", &total)
	if err != nil {
		fmt.Fprintf(out, "THE LATEST WRITES ARE NOT CHECKED: %v\n", err)
	}
	return total.verdict()
}

// checkBriefly limits the wait for a report, so that the rows continue during an outage.
func checkBriefly(ctx context.Context, clients *load) (report, error) {
	ctx, cancel := context.WithTimeout(ctx, rowInterval)
	defer cancel()
	return clients.check(ctx)
}

// hostFlag returns the arguments with which a command of cairn reaches a node.
func hostFlag(host string) string {
	if host == cli.DefaultAddress {
		return ""
	}
	return " --host " + host
}
