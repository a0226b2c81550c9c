package freeport

import "time"

const (
	// firstPort is above the fixed ports of the examples and the documentation.
	firstPort = 10000
	// ports ends the range below the fixed ports of scripts and benchmarks (from 27000), and the ports that kernels
	// assign (from 32768).
	ports = 17000
	// stride separates the first ports of successive processes, so that one rarely gets a port that another has just
	// left.
	stride = 499
	// probeTimeout matters only for a port whose listener accepts no more connections.
	probeTimeout = time.Second
)
