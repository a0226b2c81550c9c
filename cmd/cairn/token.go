package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/node/security/pki"
)

func newToken(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "token",
		Short: "Create, list and revoke join tokens",
		Long: `Create, list and revoke join tokens. A token lets new nodes join a secure cluster, and lets them verify
that they have reached the right one. A node has all rights, so keep tokens secret. A token becomes invalid
when it expires, when it is revoked, and by default when any node is removed.`,
	}
	c.AddCommand(newTokenCreate(e), newTokenLs(e), newTokenRevoke(e))
	return c
}

func newTokenCreate(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "create",
		Short: "Create a join token",
		Long: `Create a join token and print it. It cannot be shown again.

With --bootstrap, the token is for a cluster that does not exist yet. Start all initial nodes with it. It admits the
nodes counted by --bootstrap-expect or listed in --join, and expires one hour after the cluster is created.`,
		Example: `  cairn token create --ttl 10m --uses 1
  export CAIRN_TOKEN=$(cairn token create --bootstrap)`,
		Args: cobra.NoArgs,
	}
	ttl := c.Flags().Duration("ttl", authn.TokenLifetime, "the token expires after `DURATION`")
	uses := c.Flags().Uint32("uses", authn.TokenUses, "admit at most `N` nodes")
	bootstrap := c.Flags().Bool("bootstrap", false, "create the token of a cluster that does not exist yet")
	survives := c.Flags().Bool("survive-removals", false,
		"stay valid when a node is removed or replaced, for processes that restart without their disk; "+
			"a removed node can then join again until you revoke the token")
	c.MarkFlagsMutuallyExclusive("bootstrap", "survive-removals")
	c.MarkFlagsMutuallyExclusive("bootstrap", "ttl")
	c.MarkFlagsMutuallyExclusive("bootstrap", "uses")
	runWithTrust(c, e, func(ctx context.Context, cl clusterpb.TrustClient, _ []string, out printer) error {
		resp, err := cl.CreateToken(ctx, &clusterpb.CreateTokenRequest{
			TtlMicros:        ttl.Microseconds(),
			Uses:             *uses,
			SurvivesRemovals: *survives,
		})
		if err != nil {
			return err
		}
		v := toTokenView(resp.Record)
		v.Token = resp.Token
		return out.Value(v, "%s\n", v.Token)
	})
	onCluster := c.RunE
	c.RunE = func(c *cobra.Command, args []string) error {
		if *ttl <= 0 || *uses == 0 {
			return cli.UsageErrorf("--ttl %s and --uses %d must be positive", *ttl, *uses)
		}
		if !*bootstrap {
			return onCluster(c, args)
		}
		out, err := (&outputFlag{c.Flag("output").Value.String()}).printer(e)
		if err != nil {
			return err
		}
		t := pki.NewToken()
		return out.Value(map[string]string{"id": t.ID, "token": t.Text()}, "%s\n", t.Text())
	}
	return c
}

func newTokenLs(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List the valid join tokens",
		Example: `  cairn token ls`,
		Args:    cobra.NoArgs,
	}
	runWithTrust(c, e, func(ctx context.Context, cl clusterpb.TrustClient, _ []string, out printer) error {
		resp, err := cl.ListTokens(ctx, &clusterpb.ListTokensRequest{})
		if err != nil {
			return err
		}
		views, rows := []tokenView{}, [][]string{{"ID", "USED", "EXPIRES"}}
		for _, t := range resp.Tokens {
			v := toTokenView(t)
			views = append(views, v)
			rows = append(rows, []string{v.ID, fmt.Sprintf("%d of %d", v.Used, v.Uses), v.Expires})
		}
		return out.Rows(views, rows)
	})
	return c
}

func newTokenRevoke(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:     "revoke ID",
		Short:   "Revoke a join token",
		Long:    "Revoke a join token. Nodes that have joined with it stay members.",
		Example: `  cairn token revoke 5f0c19ab`,
		Args:    cobra.ExactArgs(1),
	}
	listTokens := func(ctx context.Context, conn *grpc.ClientConn) (ids []string, err error) {
		resp, err := clusterpb.NewTrustClient(conn).ListTokens(ctx, &clusterpb.ListTokensRequest{})
		for _, t := range resp.GetTokens() {
			ids = append(ids, t.Id+"\texpires "+formatExpiry(t.ExpiresUnixMicros))
		}
		return ids, err
	}
	c.ValidArgsFunction = cli.ConnCompleter(e, listTokens)
	runWithTrust(c, e, func(ctx context.Context, cl clusterpb.TrustClient, args []string, out printer) error {
		id := args[0]
		if t, err := pki.ParseToken(id); err == nil {
			id = t.ID
		}
		if _, err := cl.RevokeToken(ctx, &clusterpb.RevokeTokenRequest{Id: id}); err != nil {
			return err
		}
		return out.Value(map[string]string{"revoked": id}, "revoked token %s\n", id)
	})
	return c
}

// tokenView is the output for a token. Scripts rely on its JSON: fields may only be added.
type tokenView struct {
	ID      string `json:"id"`
	Token   string `json:"token,omitempty"` // only when it is created
	Uses    uint32 `json:"uses"`
	Used    int    `json:"used"`
	Expires string `json:"expires"`
}

func toTokenView(t *clusterpb.TokenRecord) tokenView {
	return tokenView{ID: t.Id, Uses: t.Uses, Used: len(t.UsedBy), Expires: formatExpiry(t.ExpiresUnixMicros)}
}
