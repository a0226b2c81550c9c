package main

import (
	"cmp"
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/shards/backup"
)

// backupView is the output for a backup. Scripts rely on its JSON: fields may only be added.
type backupView struct {
	Name     string `json:"name"`
	Kind     string `json:"kind"` // full or incremental
	Started  string `json:"started"`
	Finished string `json:"finished"`
	Bytes    uint64 `json:"bytes"`
	Outdated bool   `json:"outdated"`
	Damaged  bool   `json:"damaged"`
}

// listedBackupView is an element of the output of cairn shard backup ls.
type listedBackupView struct {
	Shard string `json:"shard"`
	*backupView
}

// backupStatusView is the part of cairn shard show about backups. Times that are unknown or do not apply are left out.
type backupStatusView struct {
	Repository      string      `json:"repository"`
	Listed          string      `json:"listed,omitempty"` // when the leader last read the repository
	Latest          *backupView `json:"latest,omitempty"`
	RestorableFrom  string      `json:"restorable_from,omitempty"`
	RestorableUntil string      `json:"restorable_until,omitempty"`
	RunningSince    string      `json:"running_since,omitempty"`
	Next            string      `json:"next,omitempty"`
	Kind            string      `json:"kind,omitempty"` // of the running or the next backup
	UnarchivedBytes uint64      `json:"unarchived_bytes"`
}

func newShardBackupLs(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use: "ls (SHARD | GROUP)", Aliases: []string{"list"},
		Short: "List the backups of a shard, or of all shards of a group",
		Long: `List the complete backups in the repository of a shard, oldest first. This works without a leader too.

A backup is outdated if the archived log does not lead from it to the present data, for example after a major
upgrade. A backup is damaged if some of its data has failed a check. cairn shard show prints the times to which the
other backups can be restored.`,
		Example: `  cairn shard backup ls pg/0
  cairn shard backup ls valkey
  cairn shard backup ls pg/0 -o json | jq -r 'last.finished'`,
		Args: cobra.ExactArgs(1),
	}
	cli.CompleteArgs(c, e, listShardsAndGroups)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		shards, err := findShards(ctx, cl, args[0])
		if err != nil {
			return err
		}
		views, rows := []listedBackupView{}, [][]string{{"SHARD", "BACKUP", "KIND", "STARTED", "FINISHED", "SIZE"}}
		err = shards.each(ctx, out.nodes, func(id uint32) error {
			ctx, cancel := context.WithTimeout(ctx, cli.ChangeTimeout)
			defer cancel()
			resp, err := cl.ListBackups(ctx, &clusterpb.ListBackupsRequest{Group: shards.group, Shard: id})
			if err == nil && len(resp.Backups) == 0 && !shards.isSingle() { // a missing row is easily overlooked
				rows = append(rows, []string{shards.name(id), "none", "-", "-", "-", "-"})
			}
			for _, b := range resp.GetBackups() {
				v := listedBackupView{shards.name(id), toBackupView(b)}
				views, rows = append(views, v), append(rows, v.cells())
			}
			return err
		})
		if err != nil && shards.isSingle() {
			return err
		}
		return cmp.Or(shards.printRows(out, views, rows), err)
	}
	runWithClient(c, e, groupTimeout, action)
	return c
}

func (v listedBackupView) cells() []string {
	kind := v.Kind
	if v.Outdated {
		kind += ", outdated"
	}
	if v.Damaged {
		kind += ", damaged"
	}
	return []string{v.Shard, v.Name, kind, v.Started, v.Finished, base.FormatBytes(v.Bytes)}
}

// toBackupView returns nil for nil.
func toBackupView(b *metapb.ShardBackup) *backupView {
	if b == nil {
		return nil
	}
	return &backupView{
		Name:     b.Name,
		Kind:     backup.KindName(b.Incremental),
		Started:  timeString(b.StartedUnixMicros),
		Finished: timeString(b.FinishedUnixMicros),
		Bytes:    b.Bytes,
		Outdated: b.Outdated,
		Damaged:  b.Damaged,
	}
}

func (v *backupView) String() string {
	return fmt.Sprintf("%s (%s, %s), finished at %s", v.Name, v.Kind, base.FormatBytes(v.Bytes), v.Finished)
}

// toBackupStatusView returns nil if there is no leader, or if it has neither a repository nor a schedule.
func toBackupStatusView(leader *clusterpb.CopyStatus) *backupStatusView {
	st := leader.GetBackups()
	if st == nil {
		return nil
	}
	v := &backupStatusView{
		Repository:      leader.Archive.GetRepository(),
		Listed:          timeString(st.ListedUnixMicros),
		Latest:          toBackupView(st.Latest),
		RestorableFrom:  timeString(st.RestorableFromUnixMicros),
		RestorableUntil: timeString(st.RestorableUntilUnixMicros),
		RunningSince:    timeString(st.RunningSinceUnixMicros),
		Next:            timeString(st.NextUnixMicros),
		UnarchivedBytes: leader.Archive.GetPendingBytes(),
	}
	if v.RunningSince != "" || v.Next != "" {
		v.Kind = backup.KindName(st.Incremental)
	}
	return v
}

// rows returns the section of cairn shard show. v may be nil.
func (v *backupStatusView) rows() [][]string {
	if v == nil {
		return nil
	}
	last, window, next := "none", "nothing", "not scheduled (see the policy full_backups)"
	switch {
	case v.Listed == "":
		last, window, next = "unknown", "unknown", "unknown"
	case v.Latest != nil:
		last, window = v.Latest.String(), fmt.Sprintf("from %s to %s", v.RestorableFrom, v.RestorableUntil)
	}
	switch {
	case v.RunningSince != "":
		next = v.Kind + ", running since " + v.RunningSince
	case v.Next != "":
		next = v.Kind + ", due at " + v.Next
	}
	if v.UnarchivedBytes > 0 {
		window += fmt.Sprintf(" (%s not archived yet)", base.FormatBytes(v.UnarchivedBytes))
	}
	return [][]string{
		nil,
		{"repository", orDash(v.Repository)},
		{"last backup", last},
		{"next backup", next},
		{"restorable", window},
	}
}
