package standby

import (
	"context"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
)

// Would this standby admit the primary's clients?
//
// pg_hba.conf is not replicated, and the files of two machines may differ for good reasons. So a standby does not
// compare the files, but applies its rules to the clients that it has seen on the primary. A rule that only the server
// can evaluate, such as one with a host name or a group, counts in the client's favor.

// client is the source of a session over TCP. The zero value stands for any client on another machine.
type client struct {
	User, Database string
	Address        netip.Addr
}

// hbaRule is a row of pg_hba_file_rules for TCP.
type hbaRule struct {
	Type             string
	Databases, Users []string
	Address, Netmask string
	Rejects          bool
}

// recentClients has the time at which each client was last seen.
type recentClients map[client]time.Time

// findRefused describes a client of the primary that the standby would refuse, or returns "".
func (seen recentClients) findRefused(ctx context.Context, own, leader *pgx.Conn) (string, error) {
	var theirs []hbaRule
	// A lock on a catalog must not end the session.
	err := pgx.BeginFunc(ctx, leader, func(tx pgx.Tx) error {
		_, err := tx.Exec(ctx, fmt.Sprint("set local lock_timeout = ", session.LockTimeout.Milliseconds()))
		if err != nil {
			return err
		}
		if err := seen.update(ctx, leader); err != nil {
			return err
		}
		theirs, err = queryRules(ctx, leader)
		return err
	})
	if err != nil {
		return "", err
	}
	ours, err := queryRules(ctx, own)
	isRefused := func(c client) bool { return err == nil && !mayAdmit(ours, c) && mayAdmit(theirs, c) }
	if isRefused(client{}) {
		return "every client that uses TCP", nil
	}
	var first string
	for c := range seen {
		if isRefused(c) {
			first = max(first, fmt.Sprintf("user %s from %s in database %s", c.User, c.Address, c.Database))
		}
	}
	return first, err
}

func (seen recentClients) update(ctx context.Context, leader *pgx.Conn) error {
	present, err := session.QueryAll[client](ctx, leader, `
		select distinct usename::text, datname::text, client_addr from pg_stat_activity
		where client_addr is not null and datname is not null and usename <> $1`, server.AgentRole)
	maps.DeleteFunc(seen, func(_ client, at time.Time) bool { return time.Since(at) > clientMemory })
	for _, c := range present {
		if _, isKnown := seen[c]; isKnown || len(seen) < maxClients {
			seen[c] = time.Now()
		}
	}
	return err
}

func queryRules(ctx context.Context, conn *pgx.Conn) ([]hbaRule, error) {
	return session.QueryAll[hbaRule](ctx, conn, `
		select type, database, user_name, address, coalesce(netmask, ''), auth_method = 'reject'
		from pg_hba_file_rules() with ordinality where type like 'host%' and error is null order by ordinality`)
}

// mayAdmit returns false if some rules certainly refuse a client.
func mayAdmit(rules []hbaRule, c client) bool {
	for _, r := range rules {
		m := min(matchName(r.Databases, c.Database), matchName(r.Users, c.User), r.matchAddress(c.Address))
		if r.Rejects && m == certain && r.Type == "host" { // otherwise the client can try with or without TLS
			return false
		} else if !r.Rejects && m >= possible {
			return true
		}
	}
	return false
}

// match is how sure it is that a field of a rule applies to a client.
type match int

const (
	impossible match = iota
	possible
	certain
)

func matchName(entries []string, name string) (best match) {
	for _, e := range entries {
		switch {
		case e == "all" || e == name:
			return certain
		case name == "" && e != server.AgentRole && e != "replication", strings.HasPrefix(e, "+"),
			strings.HasPrefix(e, "/"), slices.Contains([]string{"sameuser", "samerole", "samegroup"}, e):
			best = possible
		}
	}
	return best
}

func (r hbaRule) matchAddress(a netip.Addr) match {
	network, mask := net.ParseIP(r.Address), net.ParseIP(r.Netmask)
	switch {
	case r.Address == "all", !a.IsValid() && mask.IsUnspecified():
		return certain
	case network == nil: // samehost, samenet or a host name
		return possible
	case !a.IsValid() && r.Address != "127.0.0.1" && r.Address != "::1":
		return possible
	case a.IsValid() && (&net.IPNet{IP: network, Mask: net.IPMask(mask)}).Contains(a.AsSlice()):
		return certain
	}
	return impossible
}
