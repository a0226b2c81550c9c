//go:build servers

package postgres_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netns"
	"golang.org/x/sys/unix"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/internal/testnet"
)

// lan is a cluster whose machines are network namespaces on one bridge. The test is also on that bridge. Shard 0
// has a virtual address of each family.
type lan struct {
	*cluster
	bridge     string
	ipv4, ipv6 string
	kernels    map[*machine]*netlink.Handle
}

// newLAN connects the machines, which must not have started.
func (c *cluster) newLAN() *lan {
	if os.Geteuid() != 0 {
		c.Skip("SKIPPED: a network namespace needs root")
	}
	network, err := testnet.New(len(c.machines))
	c.Must(err)
	c.Cleanup(func() {
		for _, m := range c.machines {
			m.Kill()
		}
		c.Must(network.Remove())
	})
	v6 := fmt.Sprintf("2001:2:0:%d::", network.Number()+1) // reserved for tests by RFC 5180
	l := &lan{
		cluster: c,
		bridge:  network.Bridge(),
		ipv4:    network.Address(99), // no machine has it
		ipv6:    v6 + "100",
		kernels: map[*machine]*netlink.Handle{},
	}
	l.ip("address add %s254/64 dev %s nodad", v6, l.bridge)
	for i, m := range c.machines {
		name := network.Name(i)
		m.IP, m.Network, m.Flags = network.Address(i), network.Path(i), append(m.Flags, "--insecure")
		m.config["listen"], m.config["pg_hba"] = m.IP+":6432", []string{"host all all samenet trust"}
		m.config["virtual_ips"] = map[int][]string{0: {l.ipv4, l.ipv6}}
		l.ip("-n %s link set eth0 down", name) // so that the link-local address skips the detection of duplicates too
		l.ip("netns exec %s sysctl -w net.ipv6.conf.eth0.ndisc_notify=1 net.ipv6.conf.eth0.accept_dad=0", name)
		l.ip("-n %s link set eth0 up", name)
		l.ip("-n %s address add %s%d/64 dev eth0", name, v6, i+1)
		namespace, err := netns.GetFromName(name)
		c.Must(err)
		l.kernels[m], err = netlink.NewHandleAt(namespace, unix.NETLINK_ROUTE)
		c.Must(errors.Join(err, namespace.Close()))
		c.Cleanup(l.kernels[m].Close)
	}
	return l
}

// port returns the name of a machine's namespace, and of its port on the bridge.
func (l *lan) port(m *machine) string { return filepath.Base(m.Network) }

func (l *lan) ip(format string, args ...any) {
	l.Helper()
	_, err := rig.Output(exec.Command("ip", strings.Fields(fmt.Sprintf(format, args...))...))
	l.Must(err)
}

// holders returns the names of the machines whose kernels have an address.
func (l *lan) holders(address string) (names []string) {
	for _, m := range l.machines {
		all, _ := l.kernels[m].AddrList(nil, netlink.FAMILY_ALL) // after an interruption, the next sample counts
		if slices.ContainsFunc(all, func(a netlink.Addr) bool { return a.IP.String() == address }) {
			names = append(names, m.Name)
		}
	}
	return names
}

func (l *lan) awaitOnlyHolder(m *machine) {
	l.Helper()
	for _, address := range []string{l.ipv4, l.ipv6} {
		l.Await("one holder of "+address, func() error {
			return rig.Contains(fmt.Sprint(l.holders(address)), "["+m.Name+"]")
		})
	}
}

// repeat calls f regularly, until the result is called or the test ends.
func (c *cluster) repeat(pause time.Duration, f func()) (stop func()) {
	ctx, cancel := context.WithCancel(c.Context())
	var wg sync.WaitGroup
	wg.Go(func() {
		for ; ctx.Err() == nil; <-time.After(pause) {
			f()
		}
	})
	c.Cleanup(wg.Wait)
	return func() { cancel(); wg.Wait() }
}

// measureOverlap measures the time from the first to the last moment at which two machines have an address.
func (l *lan) measureOverlap(address string) (stop func() time.Duration) {
	var first, last time.Time
	stopSampling := l.repeat(10*time.Millisecond, func() {
		if len(l.holders(address)) > 1 {
			last = time.Now()
			first = cmp.Or(first, last)
		}
	})
	return func() time.Duration { stopSampling(); return last.Sub(first) }
}

// addressClient inserts rows into t through one address, and connects again after each error.
type addressClient struct {
	*cluster
	address string
	stop    func()
	conn    *pgx.Conn

	mu     sync.Mutex
	writes []addressWrite // the acknowledged ones
	errs   []error
}

type addressWrite struct {
	value, machine string
	sent, acked    time.Time
}

// startAddressClient starts a client that gives up on a connection or statement after the timeout.
func (c *cluster) startAddressClient(host, port string, timeout time.Duration) *addressClient {
	a := &addressClient{cluster: c, address: net.JoinHostPort(host, port)}
	a.stop = c.repeat(20*time.Millisecond, func() {
		ctx, cancel := context.WithTimeout(c.Context(), timeout)
		defer cancel()
		w, err := a.write(ctx)
		a.mu.Lock()
		defer a.mu.Unlock()
		if err != nil {
			a.errs = append(a.errs, err)
		} else {
			c.Acknowledged(w.value)
			a.writes = append(a.writes, w)
		}
	})
	return a
}

func (a *addressClient) write(ctx context.Context) (w addressWrite, err error) {
	if a.conn == nil {
		const options = "sslmode=disable&default_query_exec_mode=simple_protocol"
		a.conn, err = pgx.Connect(ctx, fmt.Sprintf("postgres://%s:secret@%s/postgres?%s",
			superuser(), a.address, options))
		if err != nil {
			return w, err
		}
	}
	w.sent = time.Now()
	err = a.conn.QueryRow(ctx, `insert into t values (gen_random_uuid())
		returning v, substring(current_setting('data_directory') from '/(db\d+)/')`).Scan(&w.value, &w.machine)
	w.acked = time.Now()
	if err != nil {
		_ = a.conn.Close(ctx)
		a.conn = nil
	}
	return w, err
}

// awaitWrite returns when a machine has first acknowledged a write after the given time.
func (a *addressClient) awaitWrite(m *machine, after time.Time) (acked time.Time) {
	a.Helper()
	a.Await("a write on "+m.Name+" through "+a.address, func() error {
		a.mu.Lock()
		defer a.mu.Unlock()
		for _, w := range a.writes {
			acked = w.acked
			if w.machine == m.Name && acked.After(after) {
				return nil
			}
		}
		return fmt.Errorf("the last error is %v", a.errs[max(0, len(a.errs)-1):])
	})
	return acked
}

// finish stops the client, and checks that the primary has all acknowledged rows.
func (a *addressClient) finish(primary *machine) {
	a.Helper()
	a.stop()
	if a.conn != nil {
		_ = a.conn.Close(a.Context())
	}
	rows := primary.exec(sqlRows)
	for _, w := range a.writes {
		if !strings.Contains(rows, w.value) {
			a.Errorf("%s has acknowledged %s, which is lost", w.machine, w.value)
		}
	}
}

// finishWithoutErrors is like finish, for a client that should only have been delayed.
func (a *addressClient) finishWithoutErrors(primary *machine) {
	a.Helper()
	a.awaitWrite(primary, time.Now())
	a.finish(primary)
	a.Must(errors.Join(a.errs...))
	var longest time.Duration
	for _, w := range a.writes {
		longest = max(longest, w.acked.Sub(w.sent))
	}
	a.Logf("%s: %d writes, no error, longest %s", a.address, len(a.writes), longest.Round(time.Millisecond))
}
