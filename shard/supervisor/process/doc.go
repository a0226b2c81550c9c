// Package process starts and observes the servers and the tools of a database.
//
// A [Launcher] starts a server with back-off, rotates its log, and finds the server again after a restart of the agent.
// [Command] runs a tool that must not outlive the agent. [ReadState] tells a busy process from one that hangs, and
// needs no answer from that process. A [Throttle] limits the rate of the processes that copy data, and
// [RelayLogs] copies the logs of the servers to the output of a container.
package process
