package main

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/security/pki"
)

func newUser(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "user",
		Short: "Manage users, their roles and their limits",
		Long: `Manage users, their roles and their limits. A user has at most one role in the cluster:

  viewer     sees the cluster's state, events, settings and metrics, but no values
  operator   also drains and restarts nodes, moves ranges, and starts rollouts
  admin      may do everything, and is root of every keyspace

and any number of roles in each keyspace:

  readwrite  reads and writes all keys
  root       also compacts, and manages the keyspace's users

For roles that cover only some of the keys, and for passwords, use etcdctl role and etcdctl user. A change
returns when all live nodes enforce it.`,
	}
	c.AddCommand(newUserAdd(e), newUserLs(e), newUserGrant(e), newUserRevoke(e), newUserLimit(e), newUserRm(e))
	return c
}

// addRoleFlags adds the flags that select a role.
func addRoleFlags(c *cobra.Command, e cli.Env) (role, keyspace *string) {
	role = c.Flags().String("role", "",
		"the `ROLE`: viewer, operator, admin, or a role of the keyspace, such as readwrite or root (required)")
	_ = c.MarkFlagRequired("role") // the flag was just defined
	cli.CompleteValues(c, "role", "readwrite", "root", "viewer", "operator", "admin")
	return role, addKeyspaceFlag(c, e,
		"apply the role to the keyspace `NAME` instead of \"default\"; omit it for viewer, operator and admin")
}

func addKeyspaceFlag(c *cobra.Command, e cli.Env, usage string) *string {
	keyspace := c.Flags().String("keyspace", "", usage)
	list := func(ctx context.Context, cl clusterpb.ClusterClient) ([]string, error) {
		names, err := listKeyspaces(ctx, cl)
		return append(names, base.KeyspaceDefault.String()), err
	}
	cli.CompleteFlag(c, "keyspace", cli.Completer(e, list))
	return keyspace
}

func newUserAdd(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "add USER",
		Short: "Create a user with a role and a certificate",
		Long: `Create a user with a role, and write a key and a certificate for it to a directory, as cairn cert
create does. If the user exists, it gets the role and another certificate. For a user whose certificate comes
from your own CA, use cairn user grant.`,
		Example: `  cairn user add app --role readwrite --out app
  . app/env && etcdctl put greeting hello
  cairn user add prometheus --role viewer --out prometheus`,
		Args: cobra.ExactArgs(1),
	}
	role, keyspace := addRoleFlags(c, e)
	dir := addOutDirFlag(c)
	ttl := c.Flags().Duration("ttl", authn.UserLifetime, "the certificate expires after `DURATION`")
	action := func(ctx context.Context, conn *grpc.ClientConn, args []string, out printer) error {
		if err := pki.CheckUser(args[0]); err != nil {
			return &cli.UsageError{Problems: []error{err}}
		}
		grant := &clusterpb.GrantRoleRequest{User: args[0], Role: *role, Keyspace: *keyspace}
		if _, err := clusterpb.NewUsersClient(conn).GrantRole(ctx, grant); err != nil {
			return err
		}
		record, err := issueCertificate(ctx, conn, args[0], *dir, e.Out, *ttl)
		if err != nil || *dir == toStdout {
			return err
		}
		until := formatExpiry(record.ExpiresUnixMicros)
		return out.Value(map[string]any{"user": args[0], "role": *role, "serial": record.Serial, "expires": until},
			"user %s has the role %s, and a certificate until %s\nTo use it: . %s\n",
			args[0], *role, until, strings.TrimSuffix(*dir, "/")+"/env")
	}
	runWithConn(c, e, cli.ChangeTimeout, action)
	return c
}

func newUserGrant(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "grant USER",
		Short: "Give a role to a user",
		Long: `Give a role to a user, which is created if it does not exist. A role of the cluster replaces the
user's previous one.`,
		Example: `  cairn user grant app --role readwrite --keyspace shards
  cairn user grant alice --role operator`,
		Args: cobra.ExactArgs(1), ValidArgsFunction: completeUsers(e),
	}
	role, keyspace := addRoleFlags(c, e)
	runWithUsers(c, e, func(ctx context.Context, cl clusterpb.UsersClient, user string) error {
		isNew := noUserMatches(ctx, cl, func(u *clusterpb.UserInfo) bool { return u.Name == user })
		_, err := cl.GrantRole(ctx, &clusterpb.GrantRoleRequest{User: user, Role: *role, Keyspace: *keyspace})
		if err == nil && isNew {
			fmt.Fprintf(e.Err, "created user %s; if it needs a certificate, run cairn cert create %[1]s --out DIR\n",
				user)
		}
		return err
	})
	return c
}

func newUserRevoke(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "revoke USER",
		Short: "Take a role from a user",
		Long: `Take a role from a user. The permissions of the user's open watches and other streams are checked
again.`,
		Example: `  cairn user revoke app --role readwrite --keyspace shards`,
		Args:    cobra.ExactArgs(1), ValidArgsFunction: completeUsers(e),
	}
	role, keyspace := addRoleFlags(c, e)
	runWithUsers(c, e, func(ctx context.Context, cl clusterpb.UsersClient, user string) error {
		_, err := cl.RevokeRole(ctx, &clusterpb.RevokeRoleRequest{User: user, Role: *role, Keyspace: *keyspace})
		return err
	})
	return c
}

func newUserLimit(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "limit [USER]",
		Short: "Limit the load that users may put on a keyspace",
		Long: fmt.Sprintf(`Limit the load that a user may put on a keyspace. Each node applies the limits
separately. Without USER, the limits apply to all users of the keyspace together. Admins have no limits.

A request over a limit fails with "too many requests"; a stream over a rate is slowed down. Limits that are
not given stay as they are, and 0 restores the default. By default, a user may have %d streams and %d watches,
and nothing else is limited.`, authz.DefaultStreams, authz.DefaultWatches),
		Example: `  cairn user limit app --requests 1000 --bytes 10000000
  cairn user limit --keyspace shards --watches 100000`,
		Args: cobra.MaximumNArgs(1), ValidArgsFunction: completeUsers(e),
	}
	keyspace := addKeyspaceFlag(c, e, "apply the limits to the keyspace `NAME` instead of \"default\"")
	c.Flags().Uint64("requests", 0, "allow at most `N` requests per second")
	c.Flags().Uint64("bytes", 0, "allow at most `N` bytes of requests and responses per second")
	c.Flags().Uint64("streams", 0, "allow at most `N` open streams and unanswered requests")
	c.Flags().Uint64("watches", 0, "allow at most `N` watches")
	c.MarkFlagsOneRequired("requests", "bytes", "streams", "watches")
	given := func(flag string) *uint64 {
		if n, err := c.Flags().GetUint64(flag); err == nil && c.Flags().Changed(flag) {
			return &n
		}
		return nil
	}
	runWithUsers(c, e, func(ctx context.Context, cl clusterpb.UsersClient, user string) error {
		limits := &clusterpb.Limits{
			RequestsPerSecond: given("requests"),
			BytesPerSecond:    given("bytes"),
			Streams:           given("streams"),
			Watches:           given("watches"),
		}
		_, err := cl.SetLimits(ctx, &clusterpb.SetLimitsRequest{User: user, Keyspace: *keyspace, Limits: limits})
		return err
	})
	return c
}

// runWithUsers makes a command call change, and then print the user's roles and limits. The user is the command's
// argument, or "" if there is none.
func runWithUsers(
	c *cobra.Command, e cli.Env, change func(ctx context.Context, cl clusterpb.UsersClient, user string) error,
) {
	action := func(ctx context.Context, conn *grpc.ClientConn, args []string, out printer) error {
		cl, user := clusterpb.NewUsersClient(conn), strings.Join(args, "")
		if err := change(ctx, cl, user); err != nil {
			return err
		}
		resp, err := cl.ListUsers(ctx, &clusterpb.ListUsersRequest{})
		if status.Code(err) == codes.PermissionDenied {
			return out.Value([]userView{}, "done: you are no longer an admin\n")
		} else if err != nil {
			return err
		}
		return out.users(slices.DeleteFunc(resp.Users, func(u *clusterpb.UserInfo) bool { return u.Name != user }))
	}
	runWithConn(c, e, cli.ChangeTimeout, action)
}

func newUserRm(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use: "rm USER", Aliases: []string{"remove"},
		Short: "Remove a user, and revoke its certificates",
		Long: `Remove a user from the cluster and from all keyspaces, and revoke its certificates. If the command
is interrupted, run it again.`,
		Example: `  cairn user rm app`,
		Args:    cobra.ExactArgs(1), ValidArgsFunction: completeUsers(e),
	}
	action := func(ctx context.Context, conn *grpc.ClientConn, args []string, out printer) error {
		all := &clusterpb.RevokeCertificatesRequest{Which: &clusterpb.RevokeCertificatesRequest_User{User: args[0]}}
		revoked, err := clusterpb.NewTrustClient(conn).RevokeCertificates(ctx, all)
		if err != nil {
			return err
		}
		removed, err := clusterpb.NewUsersClient(conn).RemoveUser(ctx, &clusterpb.RemoveUserRequest{User: args[0]})
		if err != nil {
			return err
		}
		if !removed.Existed && len(revoked.Revoked) == 0 {
			return fmt.Errorf("there is no user %q: see cairn user ls", args[0])
		}
		behind, note := out.nodesBehind(revoked.Nodes)
		view := map[string]any{
			"removed":      args[0],
			"certificates": len(revoked.Revoked),
			"nodes_behind": behind,
		}
		return out.Value(view, "removed user %s, and revoked %s\n%s",
			args[0], cli.Plural(len(revoked.Revoked), "certificate", "certificates"), note)
	}
	runWithConn(c, e, cli.ChangeTimeout, action)
	return c
}

func newUserLs(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use: "ls", Aliases: []string{"list"},
		Short: "List the users with their roles and limits",
		Example: `  cairn user ls
  cairn user ls -o json | jq '.[] | select(.roles | index("admin")) | .user'`,
		Args: cobra.NoArgs,
	}
	action := func(ctx context.Context, conn *grpc.ClientConn, _ []string, out printer) error {
		resp, err := clusterpb.NewUsersClient(conn).ListUsers(ctx, &clusterpb.ListUsersRequest{})
		if err != nil {
			return err
		}
		return out.users(resp.Users)
	}
	runWithConn(c, e, cli.StatusTimeout, action)
	return c
}

func completeUsers(e cli.Env) cobra.CompletionFunc {
	return cli.ConnCompleter(e, func(ctx context.Context, conn *grpc.ClientConn) (names []string, err error) {
		resp, err := clusterpb.NewUsersClient(conn).ListUsers(ctx, &clusterpb.ListUsersRequest{})
		for _, u := range resp.GetUsers() {
			if u.Name != "" && !slices.Contains(names, u.Name) {
				names = append(names, u.Name)
			}
		}
		return names, err
	})
}

// userView is the output for a user in the cluster or in one keyspace. Scripts rely on its JSON: fields may only be
// added.
type userView struct {
	User     string            `json:"user"`     // empty: all users together
	Keyspace string            `json:"keyspace"` // empty: the cluster
	Roles    []string          `json:"roles"`
	Password bool              `json:"password"`
	Limits   map[string]uint64 `json:"limits"` // the keys are the flag names of cairn user limit
}

func (p printer) users(users []*clusterpb.UserInfo) error {
	views, rows := []userView{}, [][]string{{"USER", "KEYSPACE", "ROLES", "PASSWORD", "LIMITS"}}
	for _, u := range users {
		l := u.Limits
		v := userView{u.Name, u.Keyspace, append([]string{}, u.Roles...), u.HasPassword, map[string]uint64{
			"requests": l.GetRequestsPerSecond(),
			"bytes":    l.GetBytesPerSecond(),
			"streams":  l.GetStreams(),
			"watches":  l.GetWatches(),
		}}
		maps.DeleteFunc(v.Limits, func(_ string, n uint64) bool { return n == 0 })
		var limits []string
		for _, name := range slices.Sorted(maps.Keys(v.Limits)) {
			limits = append(limits, fmt.Sprintf("%s=%d", name, v.Limits[name]))
		}
		password := "no"
		if v.Password {
			password = "yes"
		}
		views = append(views, v)
		rows = append(rows, []string{
			cmp.Or(v.User, "(all)"), cmp.Or(v.Keyspace, "(cluster)"), orDash(strings.Join(v.Roles, ",")),
			password, orDash(strings.Join(limits, " ")),
		})
	}
	return p.Rows(views, rows)
}
