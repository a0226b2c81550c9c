// Package supervisor is a kit for agents: programs that let Cairn manage a database whose servers are separate
// processes. Cairn's agents for PostgreSQL, Valkey and etcd are built with it, and use nothing that you cannot.
// docs/tutorials/agent.md writes a whole agent with it.
//
// # A database with a primary and replicas
//
// Implement [Driver], which starts, promotes, detaches and observes one server. [OpenStorage] turns it into a
// shard.Storage, and [Main] into a program:
//
//	supervisor.Main(supervisor.Program[Config, *supervisor.Storage]{
//		Database: supervisor.Database{Name: "example", Title: "Example", Port: 7000, HTTPPort: 8010},
//		Open: func(_ context.Context, cfg Config, log *slog.Logger) (*supervisor.Storage, error) {
//			return supervisor.OpenStorage(cfg.Config, supervisor.Options{
//				Acks:       []shard.Acks{shard.AcksAsync},
//				Guarantees: shard.Guarantees{Fencing: shard.FencingModule, Volatile: true},
//				NewDriver:  newDriver,
//			}, log)
//		},
//	})
//
// The storage guarantees the following, whatever the driver does:
//
//   - An epoch is synced before the copy answers, and calls with an earlier one change nothing.
//   - A server is promoted at most once in an epoch, and only with the data with which it was elected.
//   - A copy is reported as rolled back if its files were deleted or replaced, or if it is volatile and has crashed.
//   - The failure of a primary is reported before it is cleaned up, so a disk that hangs cannot delay a failover.
//   - A server that may have the only copy of some writes is neither killed nor deleted, unless it cannot fence itself.
//   - Status never waits for the server or its disk.
//
// A database that acknowledges a write only when a majority has it should also implement [Synchronous].
//
// Main adds the commands run, status, reload, stop and unit, the configuration file ([Config]), the switch of the Unix
// user, health checks and metrics. To take settings from Cairn's rollouts, embed the storage in a type that implements
// shard.Configurable.
//
// # Fencing
//
// A former primary must stop serving even if its agent is stopped. Only code inside the server can ensure that. A
// module in C includes [LeaseHeader], and [CompileModule] builds it. A server in Go reads the lease with package
// shard/agent. Without either, the storage runs a watchdog, and Cairn warns about the weaker guarantee.
//
// # Other databases
//
// If a database does not fit Driver, implement [Agent] yourself, and pass it to Main. The parts of Storage are then
// still of use:
//
//   - [tasks] runs the calls for a copy one at a time, and one background task between them.
//   - [process] starts a server with back-off, and finds it again after a restart of the agent.
//   - [disk] writes files and a copy's state durably, and notices a disk that is full or hangs.
//   - [datadir] deletes data that is proven to be redundant, and keeps all other data for an operator.
//   - [routing] holds the virtual IP addresses, and runs the hook for each change of a role.
//   - [health] describes each server to operators and load balancers.
//
// The kit runs on Linux. It compiles for macOS, where servers cannot outlive their agent.
package supervisor
