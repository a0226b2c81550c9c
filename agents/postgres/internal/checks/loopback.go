package checks

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// loopbackCheck finds out whether the host of Config.Listen is a loopback address although other copies are on other
// machines. Debian's installer causes that with a line such as "127.0.1.1 db1" in /etc/hosts.
//
// The check keeps the first address that it has resolved, because the agent and its servers keep their sockets too.
type loopbackCheck struct {
	address tasks.Guarded[netip.Addr]
}

// run updates the copy's warning until ctx ends, or the result is final.
func (l *loopbackCheck) run(ctx context.Context, in *local.Instance) {
	for tasks.Wait(ctx, tasks.Aligned(tasks.UpkeepInterval)) == nil {
		own := l.address.Load()
		if !own.IsValid() {
			own = resolveHost(ctx, in.Config().Listen)
			l.address.Update(func(a *netip.Addr) { *a = own })
		}
		if own.IsValid() && !own.IsLoopback() {
			return
		}
		c := in.LatestCopy()
		if p := in.Leadership(); p != nil {
			c = p.Members.Load()
		}
		isRemote := func(m shard.Member) bool { return resolveHost(ctx, m.Endpoint).IsGlobalUnicast() }
		if own.IsLoopback() && slices.ContainsFunc(c.Members, isRemote) {
			_, overridden := in.Settings().Load().Parameters["listen_addresses"]
			overridden = overridden || len(in.VirtualIPs()) > 0 || in.Adopts()
			in.Warnings().Set(local.TopicLoopback, loopbackWarning(in, own, overridden))
		}
	}
}

// loopbackWarning names what listens on a loopback address by mistake, or returns "". overridden is true if the
// server's listen_addresses does not come from conf.Config.Listen.
func loopbackWarning(in *local.Instance, address netip.Addr, overridden bool) string {
	cfg := in.Config()
	// The node publishes listen when it starts, and a primary learns the other copies' endpoints when it is elected.
	changeListen := "give listen this machine's IP address, restart both the agent and the node, " +
		"and then run cairn shard transfer " + in.Name()
	host, _, _ := net.SplitHostPort(cfg.Listen)
	httpHost, _, _ := net.SplitHostPort(cfg.HTTP)
	unreachable := "PostgreSQL"
	switch {
	case host == address.String():
		return fmt.Sprintf("other machines cannot reach %s: %s", cfg.Listen, changeListen)
	case overridden && httpHost != host:
		return ""
	case overridden:
		unreachable = "the health checks"
	}
	return fmt.Sprintf("%s resolves to %s on its own machine, so other machines cannot reach %s: "+
		"correct /etc/hosts and restart the agent, or %s", host, address, unreachable, changeListen)
}

// resolveHost returns an address of a HOST:PORT, or the zero address. The result is a loopback address only if the host
// has no other.
func resolveHost(ctx context.Context, endpoint string) (address netip.Addr) {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	host, _, _ := net.SplitHostPort(endpoint)
	all, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", host) // the caller tries again
	for _, a := range all {
		if !address.IsValid() || a.IsGlobalUnicast() {
			address = a.Unmap()
		}
	}
	return address
}
