package main

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/node/security/pki"
)

func newCA(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "ca",
		Short: "Show, create and rotate the cluster's certificate authority",
		Long: `Show, create and rotate the certificate authority (CA) that signs the certificates of the cluster's
nodes and users.`,
	}
	c.AddCommand(newCAStatus(e), newCAExport(e), newCAInit(e), newCARotate(e))
	return c
}

// caView is the output of cairn ca status. Scripts rely on its JSON: fields may only be added.
type caView struct {
	Authorities []authorityView       `json:"authorities"`
	Nodes       []nodeCertificateView `json:"nodes"`
}

type authorityView struct {
	Number       uint32 `json:"number"`
	TrustedUntil string `json:"trusted_until,omitempty"` // empty for the newest CA, which signs new certificates
	Certificate  string `json:"certificate"`             // PEM
}

type nodeCertificateView struct {
	Node      uint64 `json:"node"`
	Authority uint32 `json:"authority,omitempty"`
	Expires   string `json:"expires,omitempty"`
	HoldsKey  bool   `json:"holds_key"`
	Problem   string `json:"problem,omitempty"`
}

func toCAView(resp *clusterpb.GetAuthorityResponse) (v caView) {
	for i, a := range resp.Authorities {
		av := authorityView{Number: a.Number, Certificate: string(pki.EncodeCertificates(a.Certificate))}
		if i < len(resp.Authorities)-1 {
			av.TrustedUntil = formatExpiry(a.NeededUntilUnixMicros)
		}
		v.Authorities = append(v.Authorities, av)
	}
	for _, n := range resp.Nodes {
		nv := nodeCertificateView{
			Node:      n.NodeId,
			Authority: n.Authority,
			HoldsKey:  slices.Contains(resp.KeyHolders, n.NodeId),
			Problem:   n.Error,
		}
		if n.Error == "" {
			nv.Expires = formatExpiry(n.ExpiresUnixMicros)
		}
		v.Nodes = append(v.Nodes, nv)
	}
	return v
}

func newCAStatus(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "status",
		Short: "Show the trusted CAs, and the certificates of the nodes",
		Long: `Show the trusted CAs, and the certificates of the nodes. cairn cert ls shows those of the users.

  HOLDS KEY  the node can sign certificates, so its disk contains the CA's key`,
		Example: `  cairn ca status`,
		Args:    cobra.NoArgs,
	}
	runWithTrust(c, e, func(ctx context.Context, cl clusterpb.TrustClient, _ []string, out printer) error {
		resp, err := cl.GetAuthority(ctx, &clusterpb.GetAuthorityRequest{})
		if err != nil {
			return err
		}
		v, rows := toCAView(resp), [][]string{{"CA", "STATE"}}
		for _, a := range v.Authorities {
			state := "signs"
			if a.TrustedUntil != "" {
				state = "trusted until " + a.TrustedUntil
			}
			rows = append(rows, []string{strconv.Itoa(int(a.Number)), state})
		}
		rows = append(rows, nil, []string{"NODE", "CA", "HOLDS KEY", "EXPIRES"})
		for _, n := range v.Nodes {
			row := []string{out.nodes.Name(n.Node), strconv.Itoa(int(n.Authority)), "no", n.Expires}
			if n.HoldsKey {
				row[2] = "yes"
			}
			if n.Problem != "" {
				row[1], row[3] = "?", "unknown: "+n.Problem
			}
			rows = append(rows, row)
		}
		return out.Rows(v, rows)
	})
	return c
}

func newCAExport(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "export",
		Short: "Print the certificates of the trusted CAs",
		Long: `Print the certificates of the trusted CAs in PEM. Clients that log in with a password need nothing
else to verify the nodes. Each shard group has another CA, with which clients verify its database.`,
		Example: `  cairn ca export > ca.crt
  cairn ca export --group pg > pg-ca.crt`,
		Args: cobra.NoArgs,
	}
	group := addCAGroupFlag(c, e)
	action := func(ctx context.Context, conn *grpc.ClientConn, _ []string, out printer) error {
		resp, err := getAuthority(ctx, conn, *group)
		if err != nil {
			return err
		}
		var all strings.Builder
		views := toCAView(resp).Authorities
		for _, a := range views {
			all.WriteString(a.Certificate)
		}
		return out.Value(views, "%s", all.String())
	}
	runWithConn(c, e, cli.ChangeTimeout, action)
	return c
}

func addCAGroupFlag(c *cobra.Command, e cli.Env) *string {
	group := c.Flags().String("group", "", "use the CA of the shard group `NAME` (default: that of the cluster)")
	cli.CompleteFlag(c, "group", cli.Completer(e, listShardGroups))
	c.PreRunE = func(c *cobra.Command, _ []string) error {
		if c.Flags().Changed("group") && *group == "" { // an empty variable of a script must not select the cluster
			return cli.UsageErrorf("--group: want the name of a shard group")
		}
		return nil
	}
	return group
}

// getAuthority returns the trusted CAs of a group, or of the cluster if the name is empty.
func getAuthority(ctx context.Context, conn *grpc.ClientConn, group string) (*clusterpb.GetAuthorityResponse, error) {
	if group == "" {
		return clusterpb.NewTrustClient(conn).GetAuthority(ctx, &clusterpb.GetAuthorityRequest{})
	}
	req := &clusterpb.GetGroupAuthorityRequest{Group: group}
	resp, err := clusterpb.NewVaultClient(conn).GetGroupAuthority(ctx, req)
	return &clusterpb.GetAuthorityResponse{Authorities: resp.GetAuthorities()}, err
}

func newCAInit(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "init",
		Short: "Start securing an insecure cluster",
		Long: `Start securing an insecure cluster, without interrupting clients. All nodes must be running. If the
command is interrupted, run it again.

  1. cairn ca init. Every node gets a certificate, and accepts TLS besides plain connections.
  2. Give each client a certificate with cairn user add, and move the clients to TLS. Include an admin.
  3. Restart the nodes one by one without --insecure. Each then refuses plain connections.

If step 2 may take long, first add --insecure to the settings of every node. Otherwise a node that restarts
unexpectedly refuses plain connections too early. Until step 3 is complete, anyone who can reach a node can also
issue certificates and tokens: check cairn cert ls and cairn token ls afterwards.`,
		Example: `  cairn ca init --host db1:7400`,
		Args:    cobra.NoArgs,
	}
	runWithTrust(c, e, func(ctx context.Context, cl clusterpb.TrustClient, _ []string, out printer) error {
		resp, err := cl.InitAuthority(ctx, &clusterpb.InitAuthorityRequest{})
		if err != nil {
			return err
		}
		return out.Value(map[string]int{"nodes": len(resp.Nodes)},
			"the cluster has a CA, and certificates for %s\nnext: "+
				"move the clients to TLS (cairn user add), then restart each node without --insecure\n",
			cli.Plural(len(resp.Nodes), "node", "nodes"))
	})
	return c
}

func newCARotate(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "rotate",
		Short: "Replace the CA",
		Long: `Replace the CA. No node restarts, and no client notices. The previous CA stays trusted until the last
client certificate that it signed expires, and for at least 30 days. Until then, give each client new files
(cairn cert create, cairn ca export).

With --now, all previous CAs, their client certificates, and all join and login tokens become invalid at once.
Use it if the CA's key may be stolen, and run it on a node's machine, because your own certificate becomes
invalid too.

With --group, the command replaces the CA of a database. Its servers stop trusting the previous CA as soon as each has
a new certificate. Clients may keep an earlier root for seven rotations, but not after --now.`,
		Example: `  cairn ca rotate
  cairn ca rotate --group pg
  cairn ca rotate --now --host /var/lib/cairn`,
		Args: cobra.NoArgs,
	}
	now := c.Flags().Bool("now", false, "distrust the previous CAs at once; every client needs new files")
	group := addCAGroupFlag(c, e)
	action := func(ctx context.Context, conn *grpc.ClientConn, _ []string, out printer) error {
		if *group != "" {
			return rotateGroupCA(ctx, clusterpb.NewVaultClient(conn), *group, *now, out)
		}
		cl := clusterpb.NewTrustClient(conn)
		resp, err := cl.RotateAuthority(ctx, &clusterpb.RotateAuthorityRequest{Now: *now})
		if err != nil {
			return err
		}
		behind, note := out.nodesBehind(resp.Nodes)
		next := "next: give each client new files with cairn cert create"
		if !*now {
			next += ", before " + previousTrustedUntil(ctx, cl)
		}
		return out.Value(map[string]any{"authority": resp.Authority, "nodes_behind": behind},
			"CA %d signs from now on\n%s%s\n", resp.Authority, note, next)
	}
	runWithConn(c, e, cli.ChangeTimeout, action)
	return c
}

func rotateGroupCA(ctx context.Context, cl clusterpb.VaultClient, group string, now bool, out printer) error {
	resp, err := cl.RotateGroupAuthority(ctx, &clusterpb.RotateGroupAuthorityRequest{Group: group, Now: now})
	if err != nil {
		return err
	}
	behind, note := out.groupNodesBehind(resp.Behind)
	return out.Value(map[string]any{"authority": resp.Authority, "nodes_behind": behind},
		"CA %d of %s signs from now on\n%snext: give the clients the root from cairn ca export --group %[2]s\n",
		resp.Authority, group, note)
}

// previousTrustedUntil returns the time until which the second newest CA is trusted. If that time is unknown, it
// returns a phrase that tells the user where to look it up.
func previousTrustedUntil(ctx context.Context, cl clusterpb.TrustClient) string {
	resp, err := cl.GetAuthority(ctx, &clusterpb.GetAuthorityRequest{})
	if err != nil || len(resp.Authorities) < 2 {
		return "the date in cairn ca status"
	}
	return formatExpiry(resp.Authorities[len(resp.Authorities)-2].NeededUntilUnixMicros)
}

// nodesBehind returns the nodes that have not confirmed a change, and a line about each.
func (p printer) nodesBehind(nodes []*clusterpb.NodeCertificate) (ids []uint64, note string) {
	ids = []uint64{}
	for _, n := range nodes {
		if n.Error != "" {
			ids = append(ids, n.NodeId)
			note += fmt.Sprintf("%s will apply the change when it reaches the cluster again: %s\n",
				p.nodes.Name(n.NodeId), n.Error)
		}
	}
	return ids, note
}
