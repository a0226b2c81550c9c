package main

import (
	"context"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"golang.org/x/term"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/node/security/vault"
)

func newSecret(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "secret",
		Short: "Store the passwords and keys of a shard group",
		Long: `Store the passwords and keys of a shard group. A declaration refers to one as ${secret:NAME}. Only the
nodes that run an agent of the group can decrypt it, and no command prints it, so keep a copy of your own.`,
	}
	c.AddCommand(newSecretSet(e), newSecretLs(e), newSecretRm(e))
	return c
}

// runWithVault is like runWithClient, for the service Vault.
func runWithVault(
	c *cobra.Command, e cli.Env,
	f func(ctx context.Context, cl clusterpb.VaultClient, args []string, out printer) error,
) {
	action := func(ctx context.Context, conn *grpc.ClientConn, args []string, out printer) error {
		return f(ctx, clusterpb.NewVaultClient(conn), args, out)
	}
	runWithConn(c, e, cli.ChangeTimeout, action)
}

func parseSecretName(text string) (group, name string, _ error) {
	group, name, _ = strings.Cut(text, "/")
	if group == "" || name == "" {
		return "", "", cli.UsageErrorf("want the name of a secret as GROUP/NAME, such as pg/shop")
	}
	return group, name, nil
}

func completeSecrets(e cli.Env) cobra.CompletionFunc {
	return cli.ConnCompleter(e, func(ctx context.Context, conn *grpc.ClientConn) (names []string, err error) {
		resp, err := clusterpb.NewVaultClient(conn).ListSecrets(ctx, &clusterpb.ListSecretsRequest{})
		for _, s := range resp.GetSecrets() {
			names = append(names, s.Group+"/"+s.Name)
		}
		return names, err
	})
}

func newSecretSet(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "set GROUP/NAME",
		Short: "Store a secret from the standard input",
		Long: `Store the standard input as a secret, without its last newline. The group need not exist yet.

The group's settings, such as the users of Valkey, and the backup tool use a new value at once, on all nodes and
without a rollout. The password of a role of PostgreSQL changes with the next cairn apply.`,
		Example: `  cairn secret set pg/shop < shop.password
  cairn secret set pg/s3-key-secret`,
		Args:              cobra.ExactArgs(1),
		ValidArgsFunction: completeSecrets(e),
	}
	ifAbsent := c.Flags().Bool("if-absent", false, "keep the value if the secret exists")
	req := &clusterpb.SetSecretRequest{}
	runWithVault(c, e, func(ctx context.Context, cl clusterpb.VaultClient, args []string, out printer) error {
		req.IfAbsent = *ifAbsent
		resp, err := cl.SetSecret(ctx, req)
		if err != nil {
			return err
		}
		behind, note := out.groupNodesBehind(resp.Behind)
		view := map[string]any{"name": args[0], "changed": resp.Stored, "nodes_behind": behind}
		if !resp.Stored {
			return out.Value(view, "%s exists already: nothing was stored\n", args[0])
		}
		return out.Value(view, "stored %s\n%s", args[0], note)
	})
	// The input is read first, so that typing it does not count towards the timeout.
	c.PreRunE = func(c *cobra.Command, args []string) (err error) {
		req.Group, req.Name, err = parseSecretName(args[0])
		if err == nil {
			req.Value, err = readSecret(c.InOrStdin(), e.Err, "value of "+args[0])
		}
		return err
	}
	return c
}

// readSecret reads all of its input, or one line without an echo from a terminal.
func readSecret(in io.Reader, prompts io.Writer, what string) (string, error) {
	var value []byte
	var err error
	if terminal, ok := terminalOf(in); ok {
		fmt.Fprintf(prompts, "%s: ", what)
		value, err = term.ReadPassword(terminal)
		fmt.Fprintln(prompts)
	} else {
		value, err = io.ReadAll(io.LimitReader(in, vault.MaxSecretBytes+2))
	}
	text := strings.TrimRight(string(value), "\r\n")
	if err == nil && (text == "" || len(text) > vault.MaxSecretBytes || !utf8.ValidString(text)) {
		err = cli.UsageErrorf("%s: want from 1 to %d bytes of text on the standard input", what, vault.MaxSecretBytes)
	}
	return text, err
}

// terminalOf returns the descriptor of an input that is a terminal.
func terminalOf(in io.Reader) (fd int, ok bool) {
	f, ok := in.(*os.File)
	if !ok {
		return 0, false
	}
	return int(f.Fd()), term.IsTerminal(int(f.Fd()))
}

// groupNodesBehind is like nodesBehind, for the responses of the service Vault.
func (p printer) groupNodesBehind(reasons map[uint64]string) (ids []uint64, note string) {
	ids = append([]uint64{}, slices.Sorted(maps.Keys(reasons))...)
	for _, id := range ids {
		note += fmt.Sprintf("%s has not applied the change yet: %s\n", p.nodes.Name(id), reasons[id])
	}
	return ids, note
}

// secretView is a row of cairn secret ls. Scripts rely on its JSON: fields may only be added.
type secretView struct {
	Group   string   `json:"group"`
	Name    string   `json:"name"`
	Changed string   `json:"changed"`
	Readers []uint64 `json:"readers"`
}

func newSecretLs(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "ls [GROUP]",
		Short: "List the names of the secrets",
		Long: `List the names of the secrets.

  READERS  the nodes that can decrypt it; if none is left, set the secret again`,
		Example: `  cairn secret ls pg`,
		Args:    cobra.MaximumNArgs(1),
	}
	cli.CompleteArgs(c, e, listShardGroups)
	runWithVault(c, e, func(ctx context.Context, cl clusterpb.VaultClient, args []string, out printer) error {
		resp, err := cl.ListSecrets(ctx, &clusterpb.ListSecretsRequest{Group: strings.Join(args, "")})
		if err != nil {
			return err
		}
		views, rows := []secretView{}, [][]string{{"SECRET", "CHANGED", "READERS"}}
		for _, s := range resp.Secrets {
			v := secretView{s.Group, s.Name, formatExpiry(s.ChangedUnixMicros), append([]uint64{}, s.Readers...)}
			views = append(views, v)
			rows = append(rows, []string{s.Group + "/" + s.Name, v.Changed, orDash(out.nodes.List(s.Readers))})
		}
		return out.Rows(views, rows)
	})
	return c
}

func newSecretRm(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "rm GROUP/NAME",
		Short: "Delete a secret",
		Long: `Delete a secret. Roles keep their passwords, and the backup tool keeps its keys. But a new node cannot
use a document or a backup section that still refers to the secret.`,
		Example:           `  cairn secret rm pg/intern`,
		Args:              cobra.ExactArgs(1),
		ValidArgsFunction: completeSecrets(e),
	}
	runWithVault(c, e, func(ctx context.Context, cl clusterpb.VaultClient, args []string, out printer) error {
		group, name, err := parseSecretName(args[0])
		if err != nil {
			return err
		}
		if _, err := cl.DeleteSecret(ctx, &clusterpb.DeleteSecretRequest{Group: group, Name: name}); err != nil {
			return err
		}
		return out.Value(map[string]string{"deleted": args[0]}, "deleted %s\n", args[0])
	})
	return c
}
