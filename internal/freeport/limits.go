package freeport

import "time"

const (
	// firstPort is above the fixed ports of the examples and the documentation.
	firstPort = 10000
	// portCount is the number of ports that Reserve chooses from. They are all below the fixed ports of scripts and
	// benchmarks (from 27000), and below the ports that kernels assign (from 32768).
	portCount = 17000
	// stride separates the ports at which processes with successive IDs start to search, so that a process rarely gets
	// a port that another process has just released.
	stride = 499
	// probeTimeout limits the dial that tests whether a port is in use. It expires only if a listener's backlog is
	// full.
	probeTimeout = time.Second
)
