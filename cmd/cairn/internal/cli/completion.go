package cli

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
)

// completeTimeout limits how long a shell waits for completions.
const completeTimeout = time.Second

// Lister returns the possible values of an argument or flag, as known to the node at --host. Text after a tab describes
// the value.
type Lister func(context.Context, clusterpb.ClusterClient) ([]string, error)

// CompleteArgs sets the completion of the command's arguments.
func CompleteArgs(c *cobra.Command, e Env, list Lister) {
	c.ValidArgsFunction = Completer(e, list)
}

// CompleteFlag sets the completion of an existing flag.
func CompleteFlag(c *cobra.Command, flag string, f cobra.CompletionFunc) {
	if err := c.RegisterFlagCompletionFunc(flag, f); err != nil {
		panic(err) // the flag does not exist, or has a completion already: a bug in this package
	}
}

// CompleteValues sets the completion of a flag with a fixed set of values.
func CompleteValues(c *cobra.Command, flag string, values ...string) {
	CompleteFlag(c, flag, cobra.FixedCompletions(values, cobra.ShellCompDirectiveNoFileComp))
}

// Completer returns a completion that asks a node, and offers nothing if the node does not answer.
func Completer(e Env, list Lister) cobra.CompletionFunc {
	return ConnCompleter(e, func(ctx context.Context, conn *grpc.ClientConn) ([]string, error) {
		return list(ctx, clusterpb.NewClusterClient(conn))
	})
}

// ConnCompleter is like completer, for values of another gRPC service.
func ConnCompleter(e Env, list func(context.Context, *grpc.ClientConn) ([]string, error)) cobra.CompletionFunc {
	return func(c *cobra.Command, args []string, word string) ([]string, cobra.ShellCompDirective) {
		host := defaultHost(e)
		for name, value := range map[string]*string{"host": &host.Address, "certs": &host.certs} {
			if f := c.Flags().Lookup(name); f != nil && f.Changed {
				*value = f.Value.String()
			}
		}
		conn, err := host.Dial()
		if err != nil {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		defer func() { _ = conn.Close() }()
		ctx, cancel := context.WithTimeout(context.WithoutCancel(c.Context()), completeTimeout)
		defer cancel()
		all, err := list(ctx, conn)
		if err != nil {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		given, _ := splitList(word)
		var out []string
		for _, s := range all {
			value, _, _ := strings.Cut(s, "\t")
			if !slices.Contains(args, value) && !slices.Contains(strings.Split(given, ","), value) {
				out = append(out, given+s)
			}
		}
		return out, cobra.ShellCompDirectiveNoFileComp
	}
}

// splitList splits a partly typed list, such as n1,n2,n, before its last element.
func splitList(word string) (given, last string) {
	i := strings.LastIndexByte(word, ',') + 1
	return word[:i], word[i:]
}
