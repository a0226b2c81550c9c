package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	mrand "math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/internal/base"
)

// Resolver resolves names in DNS. *net.Resolver implements it.
type Resolver interface {
	LookupNetIP(ctx context.Context, network, host string) ([]netip.Addr, error)
	LookupSRV(ctx context.Context, service, proto, name string) (cname string, records []*net.SRV, err error)
}

// An element of --join is an address, or a name that resolves to addresses: dns:NAME:PORT to all A and AAAA records of
// NAME, srv:NAME to the hosts and ports of its SRV records. Names are resolved again in each round, because their
// records change.
const (
	dnsPrefix = "dns:"
	srvPrefix = "srv:"
)

// source is an element of --join. name is empty for an address. port is set for dns:NAME:PORT, and empty for srv:NAME.
type source struct{ text, name, port string }

func parseSource(text string) (source, error) {
	if CheckAddress(text) == nil {
		return source{text: text}, nil // also for hosts that are named dns or srv
	}
	if rest, ok := strings.CutPrefix(text, dnsPrefix); ok {
		if err := CheckAddress(rest); err != nil {
			return source{}, fmt.Errorf("%w: use the form dns:NAME:PORT", err)
		}
		name, port, _ := net.SplitHostPort(rest) // checked above
		if net.ParseIP(name) != nil {
			return source{}, fmt.Errorf("%q is an address, not a name: omit %q", text, dnsPrefix)
		}
		return source{text, name, port}, nil
	}
	if name, ok := strings.CutPrefix(text, srvPrefix); ok {
		if name == "" || strings.ContainsAny(name, ": \t") {
			return source{}, fmt.Errorf(
				"%q is not a name of SRV records: use a form such as srv:_cairn._tcp.example.org, without a port", text)
		}
		return source{text: text, name: name}, nil
	}
	return source{}, CheckAddress(text)
}

// CheckSources validates --join and --bootstrap-expect, and returns all problems.
func CheckSources(sources []string, expect int) (errs []error) {
	names := false
	for _, text := range sources {
		s, err := parseSource(text)
		if err != nil {
			errs = append(errs, base.Settings{"join"}.Errorf("{join}: %w", err))
		}
		names = names || s.name != ""
	}
	if len(sources) > maxJoinAddresses {
		errs = append(errs, base.Settings{"join"}.Errorf(
			"{join} has %d elements; must be at most %d", len(sources), maxJoinAddresses))
	}
	switch {
	case expect < 0 || expect > maxJoinAddresses:
		errs = append(errs, base.Settings{"bootstrap-expect"}.Errorf(
			"{bootstrap-expect} %d: must be the initial number of nodes, at most %d", expect, maxJoinAddresses))
	case names && expect == 1:
		errs = append(errs, base.Settings{"bootstrap-expect", "join"}.Errorf(
			"{bootstrap-expect} 1 with a DNS name in {join}: each node that cannot resolve the name "+
				"would create a separate cluster: "+
				"expect more than half of the started nodes, or omit the flag and run cairn init"))
	case !names && expect > len(sources)+1:
		errs = append(errs, base.Settings{"bootstrap-expect", "join"}.Errorf(
			"{bootstrap-expect} %d: {join} has only %d addresses: list all expected nodes in {join}",
			expect, len(sources)))
	}
	return errs
}

// CheckAdvertised returns an error for a loopback address if --join names other machines, because those could not reach
// this node.
func CheckAdvertised(advertise string, sources []string) error {
	if host, _, err := net.SplitHostPort(advertise); err != nil || !loopback(host) {
		return nil
	}
	for _, text := range sources {
		s, err := parseSource(text)
		if err != nil {
			continue // CheckSources reports it
		}
		host := s.name
		if host == "" {
			host, _, _ = net.SplitHostPort(s.text)
		}
		if !loopback(host) {
			return base.SettingErrorf(
				"other machines such as %[2]s in {join} cannot reach %[1]s: "+
					"set {advertise} to HOST:PORT with a name or address of this machine "+
					"(and {listen} :PORT)", advertise, text)
		}
	}
	return nil
}

// FindRemote returns an element of --join that resolves to an address other than a loopback address, or "".
func FindRemote(ctx context.Context, sources []string) string {
	for _, text := range sources {
		s, err := parseSource(text)
		if err != nil {
			continue // CheckSources reports it
		} else if s.name == "" {
			s.name, s.port, _ = net.SplitHostPort(text)
		}
		addresses, _ := lookup(ctx, net.DefaultResolver, lookupTimeout, s) // the Joiner reports an unknown name
		if slices.ContainsFunc(addresses, func(a string) bool { return !IsLoopback(a) }) {
			return text
		}
	}
	return ""
}

// IsLoopback reports whether only this machine can reach a HOST:PORT.
func IsLoopback(address string) bool {
	host, _, err := net.SplitHostPort(address)
	return err == nil && loopback(host)
}

func loopback(host string) bool {
	ip := net.ParseIP(host)
	return ip.IsLoopback() || host == "localhost" || strings.HasSuffix(host, ".localhost")
}

// joinAddress is an address to probe.
type joinAddress struct {
	address  string
	resolved bool // resolved from a name: DNS may be stale, so the address may have been reassigned
}

// discover resolves --join to a list of distinct addresses. A name that does not resolve is reported in unreachable. If
// there are too many resolved addresses to probe, it returns a random subset.
func (j *Joiner) discover(ctx context.Context) (places []joinAddress, unreachable []error) {
	found := make([][]string, len(j.sources))
	failed := make([]error, len(j.sources))
	var g errgroup.Group
	for i, s := range j.sources {
		if s.name == "" {
			places = append(places, joinAddress{address: s.text})
			continue
		}
		g.Go(func() error {
			found[i], failed[i] = lookup(ctx, j.cfg.Resolver, j.cfg.LookupTimeout, s)
			return nil
		})
	}
	_ = g.Wait() // errors are in failed
	var resolved []joinAddress
	for i, s := range j.sources {
		if err := failed[i]; err != nil {
			unreachable = append(unreachable, fmt.Errorf("%s: %w", s.text, err))
		}
		for _, a := range found[i] {
			p := joinAddress{address: a, resolved: true}
			if !slices.Contains(resolved, p) && !slices.Contains(places, joinAddress{address: a}) {
				resolved = append(resolved, p)
			}
		}
	}
	mrand.Shuffle(len(resolved), func(i, j int) { resolved[i], resolved[j] = resolved[j], resolved[i] })
	resolved = resolved[:min(len(resolved), max(0, maxJoinAddresses-len(places)))]
	slices.SortFunc(resolved, func(p, q joinAddress) int { return cmp.Compare(p.address, q.address) })
	return append(places, resolved...), unreachable
}

// normalizeDNSError removes the local port from a DNS error, so that a repeated failure has the same text and is logged
// once.
func normalizeDNSError(err error) error {
	var d *net.DNSError
	if !errors.As(err, &d) {
		return err
	}
	reason := d.Err
	if _, after, ok := strings.Cut(reason, "->"); ok {
		reason = after
	}
	return fmt.Errorf("%s: %s", d.Name, reason)
}

// lookup resolves a name. It may return addresses together with an error if the result is incomplete.
func lookup(ctx context.Context, r Resolver, limit time.Duration, s source) (addresses []string, err error) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	if s.port != "" {
		addresses, err = lookupHost(ctx, r, s.name, s.port)
	} else {
		addresses, err = lookupService(ctx, r, s.name)
	}
	if err == nil && len(addresses) == 0 {
		err = errors.New("the name resolves to no address")
	}
	return addresses, err
}

func lookupHost(ctx context.Context, r Resolver, name, port string) (addresses []string, err error) {
	ips, err := r.LookupNetIP(ctx, "ip", name)
	for _, ip := range ips {
		if a := net.JoinHostPort(ip.Unmap().String(), port); CheckAddress(a) == nil {
			addresses = append(addresses, a)
		}
	}
	slices.Sort(addresses)
	return slices.Compact(addresses), normalizeDNSError(err)
}

// lookupService resolves SRV records, and their hosts with the same resolver.
func lookupService(ctx context.Context, r Resolver, name string) (addresses []string, err error) {
	// A resolver omits malformed records, and returns an error together with the valid ones.
	_, records, err := r.LookupSRV(ctx, "", "", name)
	records = slices.DeleteFunc(records, func(s *net.SRV) bool { return s == nil || s.Target == "." || s.Port == 0 })
	slices.SortFunc(records, func(a, b *net.SRV) int {
		return cmp.Or(cmp.Compare(a.Target, b.Target), cmp.Compare(a.Port, b.Port))
	})
	records = slices.CompactFunc(records, func(a, b *net.SRV) bool { return a.Target == b.Target && a.Port == b.Port })
	mrand.Shuffle(len(records), func(i, j int) { records[i], records[j] = records[j], records[i] })
	records = records[:min(len(records), maxJoinAddresses)]
	var mu sync.Mutex
	errs := []error{normalizeDNSError(err)}
	var g errgroup.Group
	for _, s := range records {
		g.Go(func() error {
			found, err := lookupHost(ctx, r, s.Target, strconv.Itoa(int(s.Port)))
			mu.Lock()
			defer mu.Unlock()
			addresses = append(addresses, found...)
			if err != nil {
				errs = append(errs, err)
			}
			return nil
		})
	}
	_ = g.Wait() // errors are in errs
	slices.SortFunc(errs[1:], func(a, b error) int { return cmp.Compare(a.Error(), b.Error()) })
	slices.Sort(addresses)
	return slices.Compact(addresses), errors.Join(errs...)
}
