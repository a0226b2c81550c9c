package compare

import "time"

// Config is the configuration of a comparison.
type Config struct {
	Seed       uint64        `json:"seed"`  // for the order of blocks, the keys and the values
	Pairs      int           `json:"pairs"` // of blocks, per workload
	Length     time.Duration `json:"length_ns"`
	Warmup     time.Duration `json:"warmup_ns"` // in each block, before Length
	Pause      time.Duration `json:"rest_ns"`   // after each block, before the probe
	Probe      time.Duration `json:"probe_ns"`
	Keys       int           `json:"keys"`
	ValueBytes int           `json:"value_bytes"`
	Conns      int           `json:"conns"`
	Ops        []string      `json:"ops"`
	Clients    []int         `json:"clients"`
	Groups     []int         `json:"groups"`       // numbers of Raft groups of the loops; the first is the reference
	LoopPairs  int           `json:"loop_pairs"`   // of blocks, per number of groups
	LoopLength time.Duration `json:"loop_len_ns"`  // of a block
	LoopClient int           `json:"loop_clients"` // concurrent proposals
}

// Full returns a configuration for reliable results, with five pairs of 5 s per workload. It takes about 7 minutes.
func Full(seed uint64) Config {
	return Config{
		Seed: seed, Pairs: 5, Length: 5 * time.Second, Warmup: 700 * time.Millisecond,
		Pause: 150 * time.Millisecond, Probe: 150 * time.Millisecond,
		Keys: 10_000, ValueBytes: 256, Conns: 6,
		Ops: []string{"put", "get"}, Clients: []int{1, 64, 512},
		Groups: []int{1, 48}, LoopPairs: 3, LoopLength: 3 * time.Second, LoopClient: 512,
	}
}

// Quick returns a configuration that shows large regressions in less than 2 minutes.
func Quick(seed uint64) Config {
	c := Full(seed)
	c.Pairs, c.Length, c.Warmup = 2, 1750*time.Millisecond, 400*time.Millisecond
	c.LoopPairs, c.LoopLength = 1, 2*time.Second
	return c
}

func (c Config) workloads() (workloads []Workload) {
	for _, op := range c.Ops {
		for _, n := range c.Clients {
			workloads = append(workloads, Workload{Op: op, Clients: n})
		}
	}
	return workloads
}

func (c Config) loopWorkloads() (workloads []Workload) {
	for _, n := range c.Groups {
		workloads = append(workloads, Workload{Op: Propose, Clients: c.LoopClient, Groups: n})
	}
	return workloads
}
