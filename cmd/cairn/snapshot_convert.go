package main

import (
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/etcdsnap"
	"github.com/cairndb/cairn/kv/snapfile"
	"github.com/cairndb/cairn/node/maintenance"
)

func newSnapshotConvert(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "convert FILE NEW_FILE",
		Short: "Convert a snapshot of etcd to one of Cairn, or back",
		Long: `Convert an etcd snapshot so that cairn snapshot restore can read it, or convert one keyspace of a
Cairn snapshot so that etcdutl snapshot restore can read it. FILE may also be member/snap/db in the data directory
of a stopped etcd.

Keys keep their history, revisions and leases, so watches and sessions continue. Users and roles are not
converted. The command holds all data in memory. docs/how-to/replace-etcd.md has the whole procedure.`,
		Example: `  cairn snapshot convert /var/lib/etcd/member/snap/db cairn.snap
  cairn snapshot convert /backup/monday.snap etcd.db --keyspace shards`,
		Args:              cobra.ExactArgs(2),
		ValidArgsFunction: cobra.FixedCompletions(nil, cobra.ShellCompDirectiveDefault), // file names
	}
	keyspace := c.Flags().String("keyspace", base.KeyspaceDefault.String(),
		"from a Cairn snapshot, convert the keyspace `NAME`")
	output := addOutputFlag(c)
	c.RunE = func(_ *cobra.Command, args []string) error {
		out, err := output.printer(e)
		if err != nil {
			return err
		}
		// Never overwrite a file. If the user has swapped the arguments, it may be the only copy of the data.
		if _, err := os.Stat(args[1]); err == nil {
			return fmt.Errorf("%s already exists: delete it, or give another name", args[1])
		}
		format, revision, err := convertSnapshot(args[0], args[1], *keyspace)
		if err != nil {
			return fmt.Errorf("convert %s: %w", args[0], err)
		}
		return out.Value(map[string]any{"file": args[1], "format": format, "revision": revision},
			"%s: snapshot for %s at revision %d, without users and roles\n", args[1], format, revision)
	}
	return c
}

// convertSnapshot converts a Cairn snapshot to etcd's format, or the reverse, and returns the format that it wrote.
func convertSnapshot(from, to, keyspace string) (format string, revision base.Revision, err error) {
	in, err := os.Open(from)
	if err != nil {
		return "", 0, err
	}
	defer in.Close()
	data, err := etcdsnap.ReadCairn(in, keyspace)
	if err == nil {
		return "etcd", data.Revision, writeSnapshot(to, data.WriteEtcd)
	}
	if !errors.Is(err, snapfile.ErrEtcd) {
		return "", 0, err
	}
	if keyspace != base.KeyspaceDefault.String() {
		return "", 0, errors.New("an etcd snapshot always becomes the keyspace default: omit --keyspace")
	}
	if data, err = etcdsnap.ReadEtcd(from); err != nil {
		return "", 0, err
	}
	return "cairn", data.Revision, writeSnapshot(to, func(f *os.File) error {
		if err := data.WriteCairn(f, cli.Version, time.Now()); err != nil {
			return err
		}
		_, err := maintenance.Inspect(f.Name())
		return err
	})
}
