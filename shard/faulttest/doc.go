// Package faulttest shows what a database and its agent do under faults, with real processes.
//
// [Run] starts three machines, each in its own network namespace and with its own disks. Each machine runs a Cairn
// node and your agent. Run then kills, stops and cuts off the node, the agent and the server. It hangs, fills, deletes
// and rolls back their disks, and cuts their power. It does so to the leader, to a follower and to all machines, and
// in combinations.
//
// # Testing an agent
//
// Supply the agent's command, and a [Client] that adds a number to a set, and reads the numbers back:
//
//	func TestFaults(t *testing.T) {
//		agent := faulttest.Build(t, "example.com/mydb/cmd/agent")
//		faulttest.Run(t, faulttest.Config{
//			Port: 7000,
//			Data: "0/data",
//			Agent: func(m faulttest.Machine) ([]string, error) {
//				return []string{agent, "--dir", m.Dir, "--socket", m.Socket, "--listen", m.IP + ":7000"}, nil
//			},
//			Dial: func(m faulttest.Machine, _ shard.ID) (faulttest.Client, error) {
//				return newClient(m.IP + ":7000"), nil
//			},
//		})
//	}
//
// Each fault is a subtest, such as TestFaults/isolate/leader, so the flag -run selects faults. One cluster serves all
// of them, and is replaced only if it does not recover. All faults together take about 15 minutes, so raise -timeout.
// With -v, the test prints a table. After a failure, it names the directory with the logs.
//
// Run needs Linux, root, iproute2 and util-linux. Without them it skips all faults. Without loop devices and
// e2fsprogs, it skips the faults that need a block device. The table lists the skipped faults.
//
// # Testing a database that embeds its node
//
// Supply [Config.Embedded] instead of Agent. Each machine then runs one process, whose data and whose node's store are
// on separate disks:
//
//	Embedded: func(m faulttest.Machine, n faulttest.Node) ([]string, error) {
//		return []string{
//			mydb, "--dir", m.Dir, "--listen", m.IP + ":7000", "--group", faulttest.Group, "--insecure",
//			"--name", n.Name, "--store", n.Store, "--cairn", n.Listen, "--join", strings.Join(n.Join, ","),
//			"--zone", n.Zone, fmt.Sprint("--replace-lost=", n.ReplaceLost),
//		}, nil
//	},
//
// The faults that kill, stop or pause only the node, the agent or the server are then skipped as inapplicable, because
// those of the whole machine do the same. The faults of a single disk or port remain. examples/raftkv/faults_test.go is
// a complete test.
//
// # How long a fault lasts
//
// A fault lasts at least 1.5 s longer than the group's failover_after. If it leaves a majority unharmed, it lasts until
// another machine has acknowledged a write, and then until the application has written. So a former leader that is not
// fenced always gets to serve beside its successor. A leader may also outlast a fault, such as the cut of one link. The
// fault then lasts for [Config.MaxOutage]. A restart is over at once.
//
// # What is measured
//
// Each machine has a writer and a reader that never change their server, so a former leader is always tested. Two
// more connections to each machine stay idle until the others have elected a leader, and then send one request each.
// So a server that was stopped finds a request waiting when it continues. Another writer follows the leader, as an
// application does. After each fault, Run reads all numbers, and compares them with what the clients have seen. The
// fields of [Result] define the figures.
//
// A cell of the table, such as "1.6 s (3.1 s), 14 lost (2 confirmed), 5 stale", starts with the longest time without
// writes. The time in parentheses is that of the application, if it is longer. Counts that are 0 are left out. A write
// has "vanished" if it was never acknowledged, but a read had shown it.
//
// # What fails the test
//
// Run asks the cluster which guarantees are in force (see [shard.Guarantees]), and holds the agent to them:
//
//   - No write is lost unless a possible-loss event reports that, and none is lost in a switchover.
//   - If writes wait for other copies, none is lost at all, and no read shows a write that is then lost. The only
//     exception is a fault that destroys the data of most machines.
//   - In an asynchronous group, a confirmed write survives the failure of one machine. Unless the copies are volatile,
//     it also survives a loss of power on all machines.
//   - No read is stale. If a watchdog does the fencing, this holds only while the agent runs.
//   - While a majority is unharmed, writes resume within [Config.MaxOutage]. If the leader's machine is down or cut
//     off, another machine serves them. A hand-over precedes each fault that blocks the leader, because Cairn waits
//     longer after a series of failovers.
//   - A frozen volume causes no failover, and ends no connection of a client.
//   - A short pause and a busy server cause no change of the leader.
//   - After the fault, all copies catch up without an operator. If the data of most machines is gone, the shard may
//     instead refuse all requests.
//   - No node or agent panics, and none exits unless it was killed or its disk has failed. No file below Machine.Dir
//     that is named *.log reports a segmentation fault.
//
// # The faults
//
// A fault is named ACTION/TARGET. The target is leader, follower or all. With [Config.Sites] and [Config.Witness] it
// may also be witness, or neighbor, which is a follower at the leader's site. The server is every process of a machine
// besides its node and its agent. A fault that does not apply, for example because there is no such process, is left
// out.
//
//	kill-server, kill-agent, kill-node, kill-machine
//	                    SIGKILL; an agent or a node stays down until writes have resumed
//	kill-server-parent  SIGKILL for the server's first process, but not for its children
//	restart-agent, restart-machine
//	                    SIGKILL, and a restart at once, as by a service manager
//	power-loss          the machine falls silent, and its disks lose all that was not synced
//	stop-server, stop-agent, stop-node, stop-machine
//	                    SIGSTOP
//	pause-node, pause-agent, pause-machine
//	                    SIGSTOP for 2 s, while failover_after is 10 s
//	busy-server         a request of 12 s, which the client sends again after each error (see Config.Occupy)
//	isolate, unplug     the machine is cut off from the others; with unplug, also from the clients
//	deaf, mute          it loses only the packets that it receives from the others, or only those that it sends
//	cut-database, cut-node
//	                    only the connections of its database are cut, or only those of its node
//	cut-link-to-ROLE    the link to one other machine is cut, where other is a second follower
//	hang-disk, hang-node-disk
//	                    the device under the database or under the node's store completes no write
//	freeze-disk, freeze-machine
//	                    fsfreeze holds the database's disk, or also the node's, for 25 s; needs a [SessionClient]
//	fill-disk           the database's disk is full
//	delete-data         the server is killed, and Config.Data is deleted under the running agent
//	replace-disk        the machine restarts at once, without any file of the database or the agent
//	roll-back-disk, roll-back-node-disk, roll-back-machine
//	                    it restarts at once, from an older snapshot of the database's disk, the node's, or both
//	replace-node-disk, replace-machine
//	                    it restarts without the node's store, or without any file
//	close-follower      no machine or client can connect to a follower's database; writes must resume within 5 s,
//	                    unless the database elects its own leader, for which it needs the vote of that follower
//	lag-follower        a follower misses some writes before the next action
//	outdate-followers   all followers of an asynchronous leader miss more than max_loss, so none may take over
//	kill-site, isolate-site, cut-site-database
//	                    the same as for a machine, for all machines of its site
//	stale-copy          only the witness and the copies outside the in-sync set remain, which must not serve
//	move                a copy moves to a spare machine
//	switchover          the leader hands over, several times, while the clients do not pause
//
// A node rightly refuses to run without its store, or with an older one. Run then does what an operator does: it
// empties the machine, and lets it join as a new node.
//
// # Leaks
//
// [Endure] injects these faults at random for hours, and checks that the node and the agent do not keep growing.
//
// # Other systems
//
// With [Config.Manager], Run starts no Cairn nodes, and measures another way to manage the same database with the same
// faults and clients. It then only reports, because it knows no guarantees.
package faulttest
