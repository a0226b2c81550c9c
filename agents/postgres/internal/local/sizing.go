package local

import (
	"encoding/json"
	"os"
	"runtime"
	"strconv"
	"syscall"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/shard/supervisor/process"
)

// DescribeSizing returns the result of conf.DescribeSizing for the running server.
func (in *Instance) DescribeSizing() (map[string]string, error) {
	next, err := in.nextSizing()
	if err != nil {
		return nil, err
	}
	return conf.DescribeSizing(in.Name(), sizedParameters(in.State()), next, in.machine.Settings.Load()), nil
}

// resize computes the defaults of "sizing: auto" for a server that is about to start. They are part of the state, so
// that they change only with a start, and so never cause one.
func (in *Instance) resize() error {
	parameters, err := in.nextSizing()
	if err != nil {
		return err
	}
	var sized []byte
	if parameters != nil {
		sized, _ = json.Marshal(parameters) // strings always have an encoding
	}
	if string(sized) == in.State().Sized {
		return nil
	}
	in.log.Info("sizing the server", "defaults", string(sized))
	return in.Record(durable.ServerSized{Defaults: string(sized)})
}

// nextSizing returns the defaults with which the server would start now, or nil if sizing is off.
func (in *Instance) nextSizing() (map[string]string, error) {
	s := in.machine.Settings.Load()
	if s.Sizing != conf.SizingAuto {
		return nil, nil
	}
	resources, err := in.resources()
	return conf.SizedParameters(resources, s), err
}

// resources returns this copy's share of the machine. The copies have equal shares of the memory that the Cairn node
// leaves.
func (in *Instance) resources() (conf.Resources, error) {
	var volume syscall.Statfs_t
	if err := syscall.Statfs(in.server.Path("pg_wal"), &volume); err != nil {
		return conf.Resources{}, err
	}
	entries, err := os.ReadDir(in.machine.Cfg.Directory)
	var copies int64
	for _, e := range entries {
		if _, err := strconv.ParseUint(e.Name(), 10, 32); err == nil {
			copies++
		}
	}
	return conf.Resources{
		MemoryBytes:  process.ServerMemory() / max(copies, 1),
		Cores:        runtime.GOMAXPROCS(0), // respects the affinity, and the quota of the cgroup
		WALDiskBytes: int64(volume.Blocks) * int64(volume.Bsize),
	}, err
}

// sizedParameters decodes State.Sized.
func sizedParameters(s durable.State) (p map[string]string) {
	_ = json.Unmarshal([]byte(s.Sized), &p) // fails only if it is empty
	return p
}
