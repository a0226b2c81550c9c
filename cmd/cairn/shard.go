package main

import (
	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// newShard returns the commands for shards.
func newShard(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "shard",
		Short: "List, inspect, move, split and merge the shards of a database",
		Long: `List, inspect, move, split and merge the shards of a database. A SHARD is GROUP/NUMBER, such as
orders/112. If a group has only one shard, the name of the group is enough. The commands backup and restore also
accept a GROUP with several shards, and then act on all of them.`,
	}
	c.AddCommand(newShardLs(e), newShardShow(e), newWhy(e, shardSubject),
		newMove(e, shardSubject), newTransfer(e, shardSubject), newShardSplit(e), newShardMerge(e),
		newShardBackup(e),
		newShardPause(e), newShardResume(e),
		newShardRecover(e), newShardRebuild(e), newShardKept(e), newShardPromote(e),
		newShardRestore(e), newShardUpgrade(e))
	return c
}
