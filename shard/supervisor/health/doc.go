// Package health describes the servers of an agent to operators and load balancers.
//
// An agent returns a [Report] for each server, from which supervisor.Main derives the health checks, the metrics and
// the command status. [Warnings] collects what the operator of a copy should know.
package health
