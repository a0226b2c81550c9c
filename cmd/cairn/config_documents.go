package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// documentCommand returns a command whose argument is a document.
func documentCommand(e cli.Env, verb, short, long, example string) *cobra.Command {
	c := &cobra.Command{Use: verb + " DOCUMENT", Short: short, Long: long, Example: example, Args: cobra.ExactArgs(1)}
	cli.CompleteArgs(c, e, func(ctx context.Context, cl clusterpb.ClusterClient) (out []string, err error) {
		resp, err := cl.ListConfigs(ctx, &clusterpb.ListConfigsRequest{})
		for _, d := range resp.GetDocuments() {
			out = append(out, fmt.Sprintf("%s\tstable %s", d.Name, versionName(d.Stable)))
		}
		return out, err
	})
	return c
}

// versionFlag is a version of a document, such as v9. It is 0 if the flag was not given.
type versionFlag uint64

func addVersionFlag(c *cobra.Command, e cli.Env, name, usage string) *versionFlag {
	v := new(versionFlag)
	c.Flags().Var(v, name, usage)
	cli.CompleteFlag(c, name, func(c *cobra.Command, args []string, word string) ([]string, cobra.ShellCompDirective) {
		return cli.Completer(e, func(ctx context.Context, cl clusterpb.ClusterClient) (out []string, err error) {
			resp, err := cl.ListConfigs(ctx, &clusterpb.ListConfigsRequest{Name: strings.Join(args, "")})
			for _, v := range resp.GetVersions() {
				out = append(out, versionName(v.Version)+"\t"+v.Comment)
			}
			return out, err
		})(c, args, word)
	})
	return v
}

func (v *versionFlag) Set(s string) error {
	n, err := strconv.ParseUint(strings.TrimPrefix(s, "v"), 10, 64)
	*v = versionFlag(n)
	if err != nil || n == 0 {
		return errors.New("want a version such as v9")
	}
	return nil
}

func (v *versionFlag) String() string { return strconv.FormatUint(uint64(*v), 10) }

func (v *versionFlag) Type() string { return "version" }

func versionName(v uint64) string {
	if v == 0 {
		return "none"
	}
	return fmt.Sprintf("v%d", v)
}

// latestVersion makes getConfig return the newest version of a document.
const latestVersion = 0

func getConfig(
	ctx context.Context, cl clusterpb.ClusterClient, name string, version uint64,
) (*clusterpb.GetConfigResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, cli.ChangeTimeout)
	defer cancel()
	return cl.GetConfig(ctx, &clusterpb.GetConfigRequest{Name: name, Version: version})
}
