package valkey

import (
	"context"
	"net"
	"slices"

	"github.com/cairndb/cairn/shard"
)

// This file keeps replication and failovers working while DNS fails, with the last known addresses of the members.

// connect returns a connection to the server at a HOST:PORT.
func (m *machine) connect(address string, logins func() ([]login, error)) *connection {
	c := connect(address, logins)
	c.hosts = m.hosts
	return c
}

// hostForServer returns a host as a server can use it now: the last known address if the name does not resolve.
func (m *machine) hostForServer(ctx context.Context, host string) string {
	if addresses := m.hosts.Substitute(ctx, host); len(addresses) > 0 {
		return addresses[0]
	}
	return host
}

// setMembers records the members of the shard, and looks up those that are new.
func (d *driver) setMembers(members []shard.Member) {
	if !slices.Equal(members, d.members.Load()) {
		d.members.Update(func(all *[]shard.Member) { *all = members })
		d.refreshNames()
	}
}

// refreshNames starts a look-up of each member, and describes the earlier look-ups that have failed.
func (d *driver) refreshNames() (found shard.Conditions) {
	for _, member := range d.members.Load() {
		host, _, _ := net.SplitHostPort(member.Endpoint) // it is empty if the endpoint is not known yet
		found = found.With("dns", shard.Notice, d.machine.hosts.Warning(host))
		d.machine.hosts.Refresh(host)
	}
	return found
}

// redirect lets a replica whose link is down try another form of its primary's address, if DNS has failed or returned.
func (d *driver) redirect(ctx context.Context) error {
	return d.pointTo(ctx, d.follower.source.address, d.follower.target)
}

// pointTo makes the server replicate from an address, unless that would give it the same target again.
func (d *driver) pointTo(ctx context.Context, address, unlessTarget string) error {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return err
	}
	host = d.machine.hostForServer(ctx, host)
	if net.JoinHostPort(host, port) == unlessTarget {
		return nil
	}
	if _, err := d.local.do(ctx, "REPLICAOF", host, port); err != nil {
		return err
	}
	d.follower.target = net.JoinHostPort(host, port)
	return nil
}
