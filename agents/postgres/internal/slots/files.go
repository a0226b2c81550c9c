package slots

import (
	"encoding/binary"
	"errors"
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// stateHeader is the start of ReplicationSlotOnDisk, which is the same in all supported versions.
type stateHeader struct {
	_           [4]uint32
	_           [64]byte
	Database    uint32 // 0 for a physical slot
	Persistency uint32 // 0 for a persistent slot
}

// unfinishedSuffix marks a directory that the server deletes when it starts.
const unfinishedSuffix = ".tmp"

var agentSlot = regexp.MustCompile(conf.SlotPattern + "|^" + conf.UpstreamSlotPrefix)

// OnDisk returns the names of the persistent logical slots in a data directory, in order. It needs no running server.
func OnDisk(s server.Server) ([]string, error) { return onDisk(s, true /* logical */) }

// PhysicalOnDisk is like OnDisk for the physical slots of users, such as that of pg_receivewal.
func PhysicalOnDisk(s server.Server) ([]string, error) {
	names, err := onDisk(s, false /* logical */)
	return slices.DeleteFunc(names, agentSlot.MatchString), err
}

func onDisk(s server.Server, logical bool) (names []string, _ error) {
	entries, err := os.ReadDir(s.Path("pg_replslot"))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	for _, e := range entries {
		if !e.IsDir() || strings.HasSuffix(e.Name(), unfinishedSuffix) {
			continue
		}
		state, err := os.ReadFile(s.Path("pg_replslot", e.Name(), "state"))
		if errors.Is(err, fs.ErrNotExist) { // it has just been dropped
			continue
		} else if err != nil {
			return nil, err
		}
		var header stateHeader
		if _, err := binary.Decode(state, binary.NativeEndian, &header); err != nil {
			return nil, err
		}
		if (header.Database != 0) == logical && header.Persistency == 0 {
			names = append(names, e.Name())
		}
	}
	return names, nil
}

// Install writes a slot's state file from the primary into a stopped server, durably and atomically.
func Install(s server.Server, name string, state []byte) error {
	dir := s.Path("pg_replslot", name)
	if err := os.MkdirAll(dir+unfinishedSuffix, 0o700); err != nil {
		return err
	}
	if _, err := disk.WriteFile(dir+unfinishedSuffix+"/state", string(state)); err != nil {
		return err
	}
	if err := os.Rename(dir+unfinishedSuffix, dir); err != nil {
		return err
	}
	return disk.SyncDir(s.Path("pg_replslot"))
}
