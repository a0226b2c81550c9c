package main

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"filippo.io/age"
	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/node/maintenance"
	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/node/sysrecords"
)

// newSnapshot returns the commands for snapshots.
func newSnapshot(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "snapshot",
		Short: "Back up the cluster, and restore it into a new one",
		Long: `Back up the cluster to a file, and restore it into a new cluster. A complete snapshot is encrypted.
It has all keyspaces, users, policies, documents, secrets, CAs and shard groups, but not the data of your
databases. The policy snapshots saves one on a schedule.`,
	}
	c.AddCommand(newSnapshotKeygen(e), newSnapshotSave(e), newSnapshotStatus(e), newSnapshotRestore(e),
		newSnapshotConvert(e))
	return c
}

func newSnapshotSave(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "save FILE",
		Short: "Save a snapshot of the cluster",
		Long: `Save a snapshot of the cluster, which continues to serve clients. FILE appears when the snapshot has been
verified and synced to disk.

The snapshot is complete, and encrypted for --recipient, or else for the policy snapshot_recipients. Without a
recipient, or with --keys-only, it has only the keys of clients, and is not encrypted. etcdctl snapshot save
writes such a file too.

If ranges have no quorum, you can still save the replicas of one node: with --local those of the node at
--host, or with --store those of a stopped node. Such a snapshot has only keys, and may lack the newest writes.
It records how current each replica was.`,
		Example: `  cairn snapshot save /backup/monday.snap
  cairn snapshot save /backup/monday.snap --recipient $(cairn snapshot keygen snapshot.key)
  cairn snapshot save /backup/n1.snap --local --host /var/lib/cairn
  cairn snapshot save /backup/n1.snap --store /var/lib/cairn`,
		Args: cobra.ExactArgs(1),
	}
	host := cli.AddHostFlags(c, e)
	local := c.Flags().Bool("local", false,
		"save only the replicas of the node at --host, without a quorum; they may be stale")
	dir := c.Flags().String("store", "",
		"save only the replicas of the stopped node whose store is in `DIR`; they may be stale")
	recipients := c.Flags().StringSlice("recipient", nil,
		"encrypt for these public `KEYS`, instead of those in the policy snapshot_recipients")
	keysOnly := c.Flags().Bool("keys-only", false, "save only the keys of clients, without encryption")
	c.MarkFlagsMutuallyExclusive("local", "store", "recipient", "keys-only")
	c.MarkFlagsMutuallyExclusive("host", "store")
	output := addOutputFlag(c)
	c.RunE = func(c *cobra.Command, args []string) error {
		out, err := output.printer(e)
		if err != nil {
			return err
		}
		ctx, source := c.Context(), snapshotSource{host}
		var contents *maintenance.Contents
		switch {
		case *local:
			contents, err = saveSnapshot(ctx, args[0], source.localSnapshot)
		case *dir != "":
			contents, err = saveSnapshot(ctx, args[0], func(ctx context.Context, w io.Writer) error {
				return maintenance.SaveStopped(ctx, *dir, cli.Version, w)
			})
		case *keysOnly:
			contents, err = saveSnapshot(ctx, args[0], source.snapshot)
		default:
			contents, err = source.saveCluster(ctx, args[0], *recipients, e.Err)
		}
		if err != nil {
			return err
		}
		return out.snapshotContents(args[0], contents)
	}
	return c
}

// snapshotSource is a running node from which cairn snapshot save reads.
type snapshotSource struct{ host *cli.Host }

// saveCluster saves a complete snapshot. If neither the caller nor the policy has a recipient, it saves only the keys,
// and writes a warning.
func (s snapshotSource) saveCluster(
	ctx context.Context, path string, recipients []string, warnings io.Writer,
) (*maintenance.Contents, error) {
	conn, err := s.host.Dial()
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }()
	if len(recipients) == 0 {
		policy, err := clusterpb.NewClusterClient(conn).GetPolicy(ctx, &clusterpb.GetPolicyRequest{})
		if err != nil && status.Code(err) != codes.PermissionDenied { // the save then names the role that it needs
			return nil, s.suggestLocal(s.host.Explain("snapshot save", err))
		}
		recipients = policy.GetEffective().GetCluster().GetSnapshotRecipients()
	}
	if len(recipients) == 0 {
		contents, err := saveSnapshot(ctx, path, s.snapshot)
		if err == nil {
			fmt.Fprintln(warnings, "warning: the snapshot has only keys, and no users, policies, documents, secrets "+
				"or shard groups: for a complete one, see cairn snapshot keygen --help")
		}
		return contents, err
	}
	verifier, err := age.GenerateHybridIdentity() // lets this command read the file, and is then discarded
	if err != nil {
		return nil, err
	}
	req := &clusterpb.SaveClusterRequest{Recipients: append(recipients, verifier.Recipient().String())}
	return saveSnapshot(ctx, path, func(ctx context.Context, w io.Writer) error {
		stream, err := clusterpb.NewRecoveryClient(conn).SaveCluster(ctx, req)
		return s.suggestLocal(s.receive(w, stream, err, func() ([]byte, error) {
			resp, err := stream.Recv()
			return resp.GetChunk(), err
		}))
	}, verifier)
}

// suggestLocal adds advice to an error if the command has been waiting for a quorum.
func (s snapshotSource) suggestLocal(err error) error {
	if err != nil && s.host.PrintedNotice() {
		return fmt.Errorf("%w; to save only the replicas of this node, use --local", err)
	}
	return err
}

// saveSnapshot writes a snapshot to path, if it passes the verification.
func saveSnapshot(
	ctx context.Context, path string, write func(context.Context, io.Writer) error, identities ...age.Identity,
) (contents *maintenance.Contents, err error) {
	err = writeSnapshot(path, func(f *os.File) error {
		if err := write(ctx, f); err != nil {
			return err
		}
		if contents, err = maintenance.Inspect(f.Name(), identities...); err != nil {
			return fmt.Errorf("verify %s: %w", f.Name(), err)
		}
		return nil
	})
	return contents, err
}

// snapshot reads the keys of the whole cluster from the node.
func (s snapshotSource) snapshot(ctx context.Context, w io.Writer) error {
	conn, err := s.host.Dial()
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	stream, err := pb.NewMaintenanceClient(conn).Snapshot(ctx, &pb.SnapshotRequest{})
	err = s.receive(w, stream, err, func() ([]byte, error) {
		resp, err := stream.Recv()
		return resp.GetBlob(), err
	})
	return s.suggestLocal(err)
}

// localSnapshot reads a snapshot of the node's own replicas.
func (s snapshotSource) localSnapshot(ctx context.Context, w io.Writer) error {
	conn, err := s.host.Dial()
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	stream, err := clusterpb.NewRecoveryClient(conn).Snapshot(ctx, &clusterpb.SnapshotRequest{})
	return s.receive(w, stream, err, func() ([]byte, error) {
		resp, err := stream.Recv()
		return resp.GetChunk(), err
	})
}

// receive copies the chunks of a stream to w. err is the error of opening the stream.
func (s snapshotSource) receive(w io.Writer, stream grpc.ClientStream, err error, next func() ([]byte, error)) error {
	for err == nil {
		var chunk []byte
		if chunk, err = next(); err == nil {
			if _, werr := w.Write(chunk); werr != nil {
				return werr
			}
		}
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	if errors.Is(err, rpctypes.ErrGRPCPermissionDenied) { // etcd's error does not name the role
		return fmt.Errorf("snapshot save: permission denied: a snapshot needs the role admin%s",
			s.host.LocalAdminHint())
	}
	return s.host.Explain("snapshot save", cli.StreamError(stream, err))
}

func newSnapshotStatus(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:     "status FILE",
		Short:   "Verify a snapshot, and show its contents",
		Example: `  cairn snapshot status /backup/monday.snap --identity snapshot.key -o json`,
		Args:    cobra.ExactArgs(1),
	}
	identity := addIdentityFlag(c)
	output := addOutputFlag(c)
	c.RunE = func(_ *cobra.Command, args []string) error {
		out, err := output.printer(e)
		if err != nil {
			return err
		}
		identities, err := identity.read()
		if err != nil {
			return err
		}
		contents, err := maintenance.Inspect(args[0], identities...)
		if err != nil {
			return fmt.Errorf("%s: %w", args[0], err)
		}
		return out.snapshotContents(args[0], contents)
	}
	return c
}

func newSnapshotRestore(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "restore FILE",
		Short: "Create the store of a new cluster from a snapshot",
		Long: `Create the store of a new cluster's first node from a snapshot. Start this node with the new store, and
without cairn init. Then start other nodes with empty stores and --join; they get replicas automatically.

Stop all nodes of the old cluster first. A complete snapshot brings back everything else, and always skips the
revisions that the old cluster may have used. Its shard groups wait for cairn shard-group rediscover.`,
		Example: `  cairn snapshot restore /backup/monday.snap --identity snapshot.key --store /var/lib/cairn
  cairn start --store /var/lib/cairn --advertise 10.0.0.1:7400`,
		Args: cobra.ExactArgs(1),
	}
	cfg := maintenance.RestoreConfig{CreateKeys: authn.CreateKeys}
	identity := addIdentityFlag(c)
	c.Flags().StringVar(&cfg.Dir, "store", "", "`DIR` of the new store, which must be empty or not exist (required)")
	c.Flags().Int64Var(&cfg.BumpRevision, "bump-revision", 0,
		"increase the revisions by `N`, so that they exceed any that clients of the old cluster have seen; sharded "+
			"and converted keyspaces advance at least to the current time; requires --mark-compacted")
	c.Flags().BoolVar(&cfg.MarkCompacted, "mark-compacted", false,
		"mark all history as compacted, so that watches from older revisions fail instead of missing changes")
	_ = c.MarkFlagRequired("store") // the flag was defined above
	output := addOutputFlag(c)
	c.RunE = func(_ *cobra.Command, args []string) error {
		out, err := output.printer(e)
		if err != nil {
			return err
		}
		cfg.File = args[0]
		if err := cfg.Validate(); err != nil {
			return &cli.UsageError{Problems: cli.Flatten(err)}
		}
		cfg.Identities, err = identity.read()
		if err != nil {
			return err
		}
		restored, err := maintenance.Restore(cfg)
		if err != nil {
			return fmt.Errorf("restore %s: %w", args[0], err)
		}
		warnOfRestore(e.Err, args[0], restored)
		keyspaces := len(restored.File.Keyspaces)
		view := map[string]any{
			"store":      cfg.Dir,
			"cluster_id": fmt.Sprintf("%x", restored.ClusterID),
			"keyspaces":  keyspaces,
			"groups":     restored.File.Groups(),
		}
		var next strings.Builder
		for _, group := range restored.File.Groups() {
			fmt.Fprintf(&next, "when all machines of %s have joined, run cairn shard-group rediscover %[1]s\n", group)
		}
		return out.Value(view,
			"restored %s into new cluster %x: start its first node with cairn start --store %s "+
				"--advertise HOST:PORT\n%s",
			cli.Plural(keyspaces, "keyspace", "keyspaces"), restored.ClusterID, cfg.Dir, &next)
	}
	return c
}

// warnOfRestore prints what the new cluster lacks.
func warnOfRestore(w io.Writer, file string, r *maintenance.Restored) {
	if n := r.File.Beginning.OnlyNode; n != 0 {
		fmt.Fprintf(w,
			"warning: %s was read only from n%d, without a quorum: "+
				"the newest writes may be missing (see cairn snapshot status %[1]s)\n",
			file, n)
	}
	if names := r.File.Incomplete(); len(names) > 0 {
		fmt.Fprintf(w,
			"warning: spans of keys are missing in %s: the node had no replica of them, so they are restored empty\n",
			strings.Join(names, ", "))
	}
	if len(r.Ahead) > 0 {
		fmt.Fprintf(w, "warning: the revision of %s is ahead of this machine's clock, so it was raised only by "+
			"--bump-revision. If the clock is behind, correct it, delete the new store, and restore again\n",
			strings.Join(r.Ahead, ", "))
	}
}

// snapshotView is the output for a snapshot file. Scripts rely on its JSON: fields may only be added.
type snapshotView struct {
	File      string `json:"file"`
	Bytes     int64  `json:"bytes"`
	SHA256    string `json:"sha256"`
	Taken     string `json:"taken"`
	ClusterID string `json:"cluster_id"`
	// OnlyNode is set if the snapshot was read from that one node, without a quorum. Such a snapshot may be stale.
	OnlyNode  uint64         `json:"only_node,omitempty"`
	Keyspaces []snapshotPart `json:"keyspaces"`
	// Complete is set if the snapshot has Cairn's own records. Records counts them by kind.
	Complete bool           `json:"complete"`
	Groups   []string       `json:"groups,omitempty"`
	Records  map[string]int `json:"records,omitempty"`
}

type snapshotPart struct {
	Name      string `json:"name"`
	Kind      string `json:"kind"`
	Revision  int64  `json:"revision"`
	Compacted int64  `json:"compacted"` // -1: never
	Keys      uint64 `json:"keys"`
	Versions  uint64 `json:"versions"`
	Leases    uint64 `json:"leases"`

	Replicas     []replicaCopyView `json:"replicas,omitempty"`      // set only with snapshotView.OnlyNode
	MoreReplicas uint64            `json:"more_replicas,omitempty"` // number of replicas that the file does not list
}

type replicaCopyView struct {
	Range     uint64 `json:"range"`
	Start     string `json:"start"`
	End       string `json:"end"`
	Applied   uint64 `json:"applied"`
	LastWrite string `json:"last_write,omitempty"`
}

func (p printer) snapshotContents(file string, c *maintenance.Contents) error {
	v := snapshotView{
		File:      file,
		Bytes:     c.Bytes,
		SHA256:    hex.EncodeToString(c.SHA256[:]),
		ClusterID: fmt.Sprintf("%x", c.Beginning.ClusterId),
		Taken:     timeString(c.Beginning.TakenUnixMicros),
		OnlyNode:  c.Beginning.OnlyNode,
		Complete:  c.IsComplete(),
		Groups:    c.Groups(),
		Records:   c.CountRecords(),
	}
	rows := [][]string{{"KEYSPACE", "KIND", "REVISION", "COMPACTED", "KEYS", "VERSIONS", "LEASES"}}
	for _, k := range c.Keyspaces {
		kind := "sharded"
		if k.Single {
			kind = convertedKinds[k.Conversion]
		}
		part := snapshotPart{
			Name:         k.Name,
			Kind:         kind,
			Revision:     k.Revision,
			Compacted:    k.Compacted,
			Keys:         k.Keys,
			Versions:     k.Versions,
			Leases:       k.Leases,
			MoreReplicas: k.MoreReplicas,
		}
		for _, r := range k.Replicas {
			part.Replicas = append(part.Replicas, replicaCopyView{
				r.RangeId, keyString(r.Start), keyString(r.End), r.AppliedIndex, timeString(r.LastWriteUnixMicros),
			})
		}
		v.Keyspaces = append(v.Keyspaces, part)
		rows = append(rows, []string{
			k.Name, kind, fmt.Sprint(k.Revision), fmt.Sprint(k.Compacted), fmt.Sprint(k.Keys),
			fmt.Sprint(k.Versions), fmt.Sprint(k.Leases),
		})
	}
	if !p.JSON {
		if _, err := fmt.Fprintf(p.Writer, "%s: %d bytes, taken %s from cluster %s, sha256 %s\n",
			file, v.Bytes, v.Taken, v.ClusterID, v.SHA256); err != nil {
			return err
		}
	}
	switch err := p.Rows(v, rows); {
	case err != nil || p.JSON:
		return err
	case v.Complete:
		return p.snapshotRecords(&v)
	case v.OnlyNode != 0:
		return p.snapshotReplicas(&v)
	}
	return nil
}

// snapshotRecords describes what a complete snapshot has besides keys. It leaves out the counters.
func (p printer) snapshotRecords(v *snapshotView) error {
	groups := cmp.Or(strings.Join(v.Groups, ", "), "none")
	if _, err := fmt.Fprintf(p.Writer, "\nThe snapshot is complete. Shard groups: %s\n", groups); err != nil {
		return err
	}
	rows := [][]string{{"RECORDS", "COUNT"}}
	for _, kind := range sysrecords.Kinds() {
		if count := v.Records[kind.Name]; count > 0 && kind.Fate != sysrecords.Counted {
			rows = append(rows, []string{kind.Name, fmt.Sprint(count)})
		}
	}
	return p.Rows(nil, rows)
}

// snapshotReplicas describes a snapshot that was taken without a quorum. It prints the applied index of each replica,
// and the spans of keys that are missing.
func (p printer) snapshotReplicas(v *snapshotView) error {
	if _, err := fmt.Fprintf(p.Writer, "\nRead only from n%d, without a quorum. The newest writes may be missing:\n",
		v.OnlyNode); err != nil {
		return err
	}
	rows := [][]string{{"KEYSPACE", "RANGE", "START", "END", "APPLIED", "LAST WRITE"}}
	for _, k := range v.Keyspaces {
		next, complete := "", false // next: first key that is not covered yet
		for _, r := range k.Replicas {
			if r.Start != next {
				rows = append(rows, []string{k.Name, "missing", orDash(next), orDash(r.Start), "-", "-"})
			}
			rows = append(rows, []string{
				k.Name, fmt.Sprintf("r%d", r.Range), orDash(r.Start), orDash(r.End),
				fmt.Sprint(r.Applied), orDash(r.LastWrite),
			})
			next, complete = r.End, r.End == ""
		}
		if k.MoreReplicas > 0 {
			rows = append(rows, []string{k.Name, fmt.Sprintf("%d more", k.MoreReplicas), orDash(next), "-", "-", "-"})
		} else if !complete {
			rows = append(rows, []string{k.Name, "missing", orDash(next), "-", "-", "-"})
		}
	}
	return p.Rows(nil, rows)
}
