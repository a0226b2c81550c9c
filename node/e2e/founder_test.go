package e2e

import (
	"fmt"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
)

// The first node has founded its cluster alone, loses its store, and restarts with its original flags.
func TestSoleFounderWithoutItsStoreFoundsNoSecondCluster(t *testing.T) {
	for subnet, security := range []string{"--insecure", "--secure"} {
		t.Run(security[2:], func(t *testing.T) {
			needMachines(t)
			c := &cluster{t: t}
			newToken := func(args ...string) (env []string) {
				if security == "--secure" {
					token, err := run(time.Minute, append([]string{"token", "create"}, args...)...)
					mustDo(t, err)
					env = append(env, "CAIRN_TOKEN="+strings.TrimSpace(token))
				}
				return env
			}
			token := newToken("--bootstrap")
			join := fmt.Sprintf("--join=10.0.%d.1:7400", subnet)
			for i, role := range []string{"--bootstrap-expect=1", join, join} {
				ip := netip.AddrFrom4([4]byte{10, 0, byte(subnet), byte(i + 1)})
				m := world.AddMachine(fmt.Sprint("db", i+1), ip)
				p := newProc(t, m.Name, m.IP.String()+":7400", "--name", m.Name, security, role)
				p.env = slices.Concat([]string{m.Env()}, token)
				p.start()
				c.procs = append(c.procs, p)
			}
			founder, host := c.procs[0], c.procs[1].addr
			if security == "--secure" {
				host = c.procs[1].store
			}
			threeVoters := regexp.MustCompile(`(?m)( db\d:\d+){3}$`)
			c.eventually(time.Minute, func() error {
				out, err := run(time.Minute, "status", "--ranges", "--host", host)
				if err != nil || len(threeVoters.FindAllString(out, -1)) < 4 {
					return fmt.Errorf("got %q and error %v, want all ranges on three nodes", out, err)
				}
				return nil
			})

			founder.kill()
			mustDo(t, os.RemoveAll(founder.store))
			<-time.After(6 * time.Minute) // the others declare it failed, and try to connect at their lowest rate
			logged := len(founder.log.String())
			founder.start()
			c.eventually(time.Minute, func() error { return founder.printed(logged, "expects a member") })
			<-time.After(time.Minute)
			if founder.printed(logged, "created a new cluster") == nil {
				t.Fatal("the node has created a second cluster")
			}

			founder.term() // follow the advice of its message
			founder.args = append(founder.args, "--replace-lost", "--join", c.procs[1].addr)
			founder.env = append(founder.env[:1], newToken("--host", host)...)
			founder.start()
			c.eventually(time.Minute, func() error { return founder.printed(logged, "joined a cluster") })
		})
	}
}

// Tutorials and scripts start the founders together, and run their first command without waiting. The nodes hold that
// command for only a few seconds, so no retry or grace period may delay the creation of the cluster. The order of the
// first messages varies, so the test creates many clusters.
func TestNewClusterServesWithoutDelay(t *testing.T) {
	needMachines(t) // only virtual time makes the duration reliable
	// It takes 0.55 to 0.95 s. A scheduler that has to repeat a request adds a second.
	const limit = 1400 * time.Millisecond
	for round := range 100 {
		t.Run(fmt.Sprint(round), func(t *testing.T) {
			addrs := freeAddrs(t, 3)
			flags := []string{"--join", strings.Join(addrs, ","), "--bootstrap-expect", "3"}
			began := time.Now()
			for i, addr := range addrs {
				newProc(t, fmt.Sprint("node", i+1), addr, flags...).start()
			}
			_, err := run(time.Minute, "keyspace", "create", "first", "--single", "--host", addrs[0])
			mustDo(t, err)
			if took := time.Since(began); took > limit {
				t.Errorf("the first command took %s, want at most %s", took, limit)
			}
		})
	}
}
