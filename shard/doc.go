// Package shard is the contract between Cairn and a database whose shards it manages.
//
// Cairn decides where the copies of a shard are and which of them leads. The database stores and replicates the data.
// If the database keeps this contract, at most one copy of a shard serves at any time, and a new leader has every write
// that was committed (see [Copy.Committed]).
//
// A database that runs Raft for each shard elects its own leaders. It implements the smaller contract [Raft] instead.
//
// A service without data needs none of this. It passes a function to [Owner], which is called for each shard that the
// process owns.
//
// # Implementing a storage
//
// Implement [Storage], and pass it to the Cairn node in each process of your database:
//
//	node, err := cairn.Start(ctx, cairn.Config{
//		Store:  "data/cairn",
//		Shards: []cairn.ShardGroup{{Name: "orders", Endpoint: "10.0.0.1:7500", Storage: db}},
//	})
//
// Package [github.com/cairndb/cairn/examples/shardkv] is a small, complete database that is written this way. Package
// [github.com/cairndb/cairn/shard/agent] serves a storage that runs in a different process than its node.
//
// # Changing the leader
//
// Each leader of a shard has a higher [Epoch] than the previous one. A copy durably stores the highest epoch that it
// has accepted, and refuses calls and replication from lower epochs. A failover has three steps:
//
//  1. Cairn calls [Storage.Fence] with a new epoch, and each copy answers with the [Position] of its last record. Once
//     a majority is fenced, the former leader cannot commit any more writes.
//  2. Cairn chooses a copy that has every acknowledged write.
//  3. Cairn calls [Storage.Lead] on that copy, and [Storage.Follow] on the others.
//
// The comment of [Storage] describes the calls for a planned hand-over, and for moving a copy to another node.
//
// # Serving reads
//
// Keep the [Copy] that Lead receives. Its function [Copy.Leads] reports whether the leader's lease is valid, without
// sending a message. Check it before and after each read, because your process may be paused in between, while a new
// leader overwrites the value:
//
//	if !c.Leads() {
//		return nil, errNotLeader
//	}
//	value := db.readCommitted(key)
//	if !c.HasLease() { // the same check, but it does not count the read again
//		return nil, errNotLeader
//	}
//	return value, nil
//
// After a short pause, Leads may become true again within [Copy.FailoverAfter]. So let the request wait or be retried,
// and keep the client's session open. Cairn counts each call of Leads as load, so use [Copy.HasLease] in watchdogs and
// health checks.
//
// # Committing writes
//
// Check Leads before each write, append the write to the shard's log, and send it to all [Copy.Members]. Acknowledge
// the write, and show it to readers, only when [Copy.Committed] has reached its offset:
//
//	committed := c.Committed(func(m shard.Member) uint64 { return synced[m.Replica] })
//
// Do not count the acknowledgements yourself. While a copy moves, a write needs a majority of both the old and the new
// voters, as the examples of Committed show.
//
// # Rules for every copy
//
//   - Store the accepted epoch durably before you answer. Refuse calls and replication from lower epochs.
//   - After a restart of the storage or of its server, neither lead nor follow until Cairn calls again. If Cairn cannot
//     see the restart, report the copy as [Down], and call [Copy.Notify].
//   - Never lead twice at an epoch, except in a repeated Lead that has lost no record in between.
//   - Change nothing for a call whose context has already ended, or whose [Copy.Generation] is outdated.
//   - Replicate only with copies of the same [Copy.GroupID], and count only the acknowledgements of the present epoch.
//   - Never report a position that the copy does not hold, except without [Held.Whole]. If the data has disappeared,
//     report [Held.Missing], and then obey [Copy.Lost].
//   - Leads becomes false before Yield arrives. That is no failure (see [ServerInfo.HandingOver]). Leads may also
//     return after a short pause, so wait for [Copy.FailoverAfter] before you report that as a failure.
//   - Do not give up a leader that is merely busy or stuck. Report it as [Blocked], and Cairn decides.
//
// # Time limits
//
// Cairn cancels a call that takes longer than this:
//
//	Status, SetPaused         2 seconds
//	Fence                     2 seconds; after three time-outs in one election 10 seconds, doubling up to 5 minutes
//	Yield                     5 seconds
//	Follow, Confirm           10 seconds
//	PrepareYield, PrepareCut  1 minute without progress
//	ListBackups               2 minutes without progress
//	Drop, SetAside            5 minutes without progress
//	Lead                      10 seconds without progress, or 5 minutes if no other copy could lead
//
// A call makes progress while [Condition.Done] of its copy, or of the whole storage, keeps reaching new highs. Lead
// also makes progress while [Follower.BytesLeft] falls. The context of such a call has no deadline. Moves, drains,
// drills and rollouts wait for such work too, however long it takes.
//
// Cairn repeats Fence, Follow, Confirm and Drop. So slow work, such as loading a file or copying the data, must outlive
// the call that has started it: do it in the background, and let the repeated call find it done. Answer Status from
// memory, because Cairn learns of a failure only from there.
//
// # Asynchronous groups
//
// If [Mode.Async] is set, the leader acknowledges a write alone, and a failover may lose it. Cairn reports each such
// failover as a possible loss. A follower sets aside the records that a new leader lacks, and reports them in
// [Divergence.SetAside]. A hand-over loses nothing. Four rules are relaxed:
//
//  1. The leader need not sync before it acknowledges, and a position may describe memory. Report that in
//     [Guarantees.Volatile]. The accepted epoch must still be durable.
//  2. The leader need not check Leads again after a write. A write that is acknowledged after the end of the lease is
//     lost like any other that was not replicated. A read needs only the check before it, if that check comes after the
//     arrival of the request, and no later leader's write can reach the copy between the check and the read.
//  3. Lead need not wait for a majority. Cairn calls Confirm before it changes the members or hands over. Confirm must
//     wait until Committed has reached both the epoch's first record and all acknowledged writes. After repeated
//     failovers, Cairn also calls it before the leader gets its lease.
//  4. A volatile copy whose server has crashed reports [AsyncHeld.RolledBack], with the position of the data that it
//     has loaded. If the crash comes after Fence, the Lead of that epoch must fail, because Cairn has chosen other
//     data.
//
// A copy that lags by more than the policy max_loss does not take over. To notice that, Cairn compares the
// [Status.Held] of the leader with that of each follower that has not caught up. So keep both positions current.
//
// After a failed Yield, the repeated Lead may fail too. The same copy then gets the first chance at the next epoch.
//
// An election needs a majority of copies that are not rolled back. So a write that a majority has received survives the
// crash of any minority. If there is no such majority, Cairn waits for all voters: for Copy.FailoverAfter plus 30
// seconds after their last progress, or plus 10 seconds if their nodes are down. It then chooses the most advanced
// whole copy, and reports that even replicated writes may be lost.
//
// A volatile [Splitter] must have synced its log when Yield returns, because a Cut needs exactly that position.
//
// # Witnesses
//
// A witness votes in Cairn's elections, but has no data, so a majority of the votes says nothing about the data.
// In a group with witnesses, Cairn instead records which copies are in sync. A write needs all of them ([Mode.All]),
// and only they may lead. To support such groups:
//
//  1. Use Committed, with the Copy of the latest Lead or Confirm, also for the writes that are already waiting.
//  2. Report a voter that holds up a write as [Follower.Stalled].
//  3. Expect Lead and Confirm to be cancelled and repeated, and ignore the calls that arrive late.
//  4. Declare the capability [InSync]. Package shardtest then checks the points above.
//
// In such a group, a failover calls Fence only on the new leader. Follow is repeated within an epoch when the copy's
// own [Member.Voter] or [Member.Observer] changes. A voter whose [Status] is not whole is taken out of the set, so that
// writes do not wait while it is rebuilt.
//
// # Splits and merges
//
// In a partitioned group, each shard owns a [Span] of routing keys, and the storage must be a [Splitter]. A split ends
// one shard and creates two, and a merge does the reverse. Each node cuts its own copy, so no data crosses the network:
//
//  1. For a split, Cairn asks the leader for a [Splitter.SplitKey], unless an operator has chosen the key.
//  2. Cairn calls [Splitter.PrepareCut] on the copies, which continue to serve and to replicate.
//  3. Cairn calls [Storage.Yield] on the leader, once for each copy and concurrently. One call names the leader itself.
//  4. Cairn commits the change, and calls [Splitter.Cut] on each node whose copies end at the position from Yield.
//  5. Each new shard gets Fence, Lead and Follow, as after a hand-over.
//
// Clients wait from step 3 to step 5. Until step 4, Cairn may cancel the change. A node that misses the position gets
// Drop for the old shard, and then Follow for the new ones. Besides the methods of Splitter, the storage must:
//
//   - Serve no key outside a copy's span. Store the span, and report it in [Status.Span].
//   - Report [Status.Held] after a restart, even before the next Fence, because Cairn reads it to decide about Cut.
//   - Keep the copies independent, even if they share files. Drop of a source or of one half leaves the others intact.
//   - Send a snapshot to a follower whose position precedes the start of the leader's log.
//   - Report the zero position for a new copy until its snapshot is complete (see [Held]).
//   - Count only the live data of a copy's span in [Status.Bytes]. An estimate suffices, but it must follow a cut or a
//     deletion within seconds. Otherwise shards split again, or never merge.
//
// # Testing a storage
//
// Package [github.com/cairndb/cairn/shard/shardtest] takes your database through failovers, moves, splits and a
// lost disk:
//
//	func TestStorage(t *testing.T) {
//		shardtest.Run(t, func(dir string, l net.Listener) (shardtest.Database, error) {
//			return mydb.Open(dir, l)
//		})
//	}
//
// For a [Raft], call shardtest.RunRaft instead.
//
// # Optional interfaces
//
//   - A [Describer] declares its name, and the groups that it can run.
//   - A [Capable] storage can run groups with witnesses, or follow a foreign primary.
//   - A [Stamper] lets Cairn notice that a copy was replaced by an older backup, or that its disk hangs.
//   - A [Keeper] lets Cairn set a copy aside instead of deleting it, and a [Salvager] lets a recovery use such data.
//   - A [Splitter] lets shards split and merge.
//   - A [Driller] lets an operator test a hand-over and a restore.
//   - A [Configurable] storage receives its settings from Cairn's rollouts.
//   - A [Monitored] storage reports its space, its traffic and the faults that all its copies share.
//   - A [Checker] tests a copy before it replaces a living leader.
//   - A [Throttler] lets Cairn limit copying to the policy snapshot_rate, and slow it down while clients suffer.
//   - A [Supervisor] runs a separate database server for each copy.
//   - A [Replacer] restores a shard from a backup, or upgrades its data to a new format.
//   - An [Archiver] takes backups, on a schedule and on request.
package shard
