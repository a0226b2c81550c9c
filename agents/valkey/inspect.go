package valkey

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/cairndb/cairn/shard"
)

// This file tests whether a server could serve the user's data as the primary. Observe reports the files that the
// server cannot write.

var errSettingsChange = errors.New("the settings of the server are about to change")

// Inspect implements supervisor.Inspector.
func (d *driver) Inspect(ctx context.Context) (shard.Conditions, error) {
	names := d.refreshNames()
	want, certificate := d.machine.settings.Load(), d.machine.certificate.Load()
	if !d.isInForce(ctx, want, certificate) {
		return nil, errSettingsChange
	}
	own, err := d.local.info(ctx, "replication", "memory", "modules")
	if err != nil {
		return nil, err
	}
	users, err := readUsers(ctx, d.local)
	if err != nil {
		return nil, err
	}
	found := slices.Concat(names, compareUsers(users, d.usersOf(want), own.isPrimary()), d.checkLogin(ctx))
	if leader := d.follower.leaderSeen.Load(); leader != nil && !own.isPrimary() {
		found = slices.Concat(found, compareModules(own, leader), compareMemory(own, leader, want))
	}
	if want != d.machine.settings.Load() || certificate != d.machine.certificate.Load() {
		return nil, errSettingsChange
	}
	return found, nil
}

func (d *driver) isInForce(ctx context.Context, s *settings, c *certificate) bool {
	if d.updating.Acquire(ctx, 1) != nil {
		return false
	}
	defer d.updating.Release(1)
	return d.settings == s && d.certificate == c
}

// checkLogin logs in at the server's public address. Only a refusal counts, because a machine may be unable to reach
// its own address. The node tests whether other machines can connect.
func (d *driver) checkLogin(ctx context.Context) (found shard.Conditions) {
	address := net.JoinHostPort(d.server.Host, strconv.Itoa(d.server.Port))
	conn, _, err := d.machine.connect(address, d.machine.peerLogins).dial(ctx)
	if err == nil {
		_ = conn.Close() // no reply is outstanding
		return nil
	}
	text := fmt.Sprintf("cannot log in at %s: %v", address, err)
	_, isUntrusted := errors.AsType[*tls.CertificateVerificationError](err)
	switch {
	case hasCode(err, "ERR max number of clients"): // Observe reports that
	case isUntrusted:
		const remedy = "run cairn-valkey reload, which loads the latest certificate that the node has provided"
		return shard.Conditions{{Kind: "login", Text: text, Remedy: remedy, Effect: shard.Unfit}}
	case isReply(err), errors.Is(err, syscall.ECONNREFUSED):
		return found.With("login", shard.Unfit, text)
	}
	return nil
}

// compareUsers finds the users that were changed by hand. Valkey does not replicate users.
func compareUsers(got, want map[string]string, isPrimary bool) (found shard.Conditions) {
	var changed, added []string
	for _, name := range differences(got, want) {
		if _, isDeclared := want[name]; isDeclared {
			changed = append(changed, name)
		} else {
			added = append(added, name)
		}
	}
	switch {
	case len(changed) > 0 && isPrimary: // an administrator may have locked out a user, and a hand-over would undo that
		found = append(found, shard.Condition{
			Kind: "users",
			Text: "a failover would reset these users, which differ from their declaration: " +
				strings.Join(changed, ", "),
			Remedy: "declare the changes in settings.users, or undo them with cairn-valkey reload",
			Risk:   true,
		})
	case len(changed) > 0:
		found = append(found, shard.Condition{
			Kind:   "users",
			Text:   "these users lack their declared passwords or rules: " + strings.Join(changed, ", "),
			Remedy: "run cairn-valkey reload on this machine",
			Effect: shard.Degraded,
		})
	}
	if len(added) > 0 && isPrimary {
		found = append(found, shard.Condition{
			Kind: "undeclared-users",
			Text: "a failover or a change of the settings would delete these users, which are not declared: " +
				strings.Join(added, ", "),
			Remedy: "declare them in settings.users, or delete them with cairn-valkey reload",
			Risk:   true,
		})
	}
	return found
}

func compareModules(own, leader info) shard.Conditions {
	var missing []string
	for _, key := range slices.Sorted(maps.Keys(leader)) {
		// Every version has Lua, but only Valkey 9.1 and later list it as a module.
		if name, isModule := strings.CutPrefix(key, modulePrefix); isModule && own[key] == "" && name != "lua" {
			missing = append(missing, name)
		}
	}
	if len(missing) == 0 {
		return nil
	}
	return shard.Conditions{{
		Kind:   "modules",
		Text:   "the server lacks these modules of its primary: " + strings.Join(missing, ", "),
		Remedy: "add them to the key modules in the agent's file, and run cairn restart --nodes NODE --wait",
		Effect: shard.Degraded,
	}}
}

// compareMemory finds a maxmemory that the data exceeds. A replica ignores that limit, but as the primary it would
// evict keys or refuse writes. That counts only if the present primary has more room.
func compareMemory(own, leader info, s *settings) shard.Conditions {
	limit, leaderLimit := own.number("maxmemory"), leader.number("maxmemory")
	if limit == 0 || own.countedMemory() <= limit || leaderLimit != 0 && leaderLimit <= limit {
		return nil
	}
	if s.sharesMemory() {
		return shard.Conditions{{
			Kind:   "maxmemory",
			Text:   "as the primary, the server would refuse writes, because its machine has used up its memory",
			Remedy: addMemory,
			Effect: shard.Degraded,
		}}
	}
	const format = "as the primary, the server would evict keys or refuse writes: it uses %s, and maxmemory is %s"
	return shard.Conditions{{
		Kind:   "maxmemory",
		Text:   fmt.Sprintf(format, own["used_memory_human"], own["maxmemory_human"]),
		Remedy: "set maxmemory to " + leader["maxmemory"] + ", as on the primary, and run cairn-valkey reload",
		Effect: shard.Degraded,
	}}
}
