package valkey

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"

	"github.com/cairndb/cairn/agents/valkey/internal/repository"
	"github.com/cairndb/cairn/agents/valkey/internal/tool"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// This file saves, checks and loads the snapshots of backups.

// checkProgram verifies the structure and the checksum of a snapshot.
const checkProgram = "valkey-check-rdb"

var (
	checkedField = regexp.MustCompile(`(?m)^\[offset \d+\] AUX FIELD (repl-id|repl-offset) = '(\w+)'$`)
	checkedKeys  = regexp.MustCompile(`(?m)^\[info\] (\d+) keys read$`)
)

// snapshotFacts is what checkProgram has found in a snapshot.
type snapshotFacts struct {
	replicationID string
	offset        uint64
	keys          int64
}

// saveForBackup lets a primary save a snapshot, gives that file the name path, and describes it in the manifest. It
// fails unless the file is intact, and has each write that the primary had at the time of the call.
func (d *driver) saveForBackup(ctx context.Context, path string, m *repository.Manifest) error {
	var before info
	var keys atomic.Int64
	progress := func() int64 { return keys.Load() + sizeOfFiles(d.server.DataDir, "temp-*") }
	err := tool.Watch(ctx, progress, func(ctx context.Context) (err error) {
		before, err = d.saveInBackground(ctx, &keys)
		return err
	})
	if err != nil {
		return fmt.Errorf("save a snapshot: %w", err)
	}
	if err := disk.RemoveFile(path); err != nil {
		return err
	}
	// The server never changes a snapshot, but replaces it.
	if err := os.Link(filepath.Join(d.server.DataDir, snapshotFile), path); err != nil {
		return err
	}
	found, err := d.machine.checkSnapshot(ctx, path)
	if err != nil {
		return err
	}
	if !before.isPrimary() || found.replicationID != before["master_replid"] || found.offset < before.offset() {
		return errors.New("the snapshot does not have the latest writes of the primary")
	}
	m.Keys = found.keys
	m.MemoryBytes = int64(before.number("used_memory") - min(before.number("used_memory"), before.bufferBytes()))
	m.Databases = before.usedDatabases()
	m.Modules = before.moduleNames()
	return nil
}

// saveInBackground waits until the server has no other child, and lets it save a snapshot. It returns the state of the
// server before the fork, and keeps the progress of each child in keys.
func (d *driver) saveInBackground(ctx context.Context, keys *atomic.Int64) (before info, _ error) {
	var now info
	isIdle := func() (bool, error) {
		i, err := d.local.info(ctx, "replication", "persistence", "memory", "keyspace", "modules")
		if hasCode(err, "BUSY") { // a script delays the backup
			return false, nil
		}
		now = i
		keys.Store(i.childProgress().Done)
		return i["rdb_bgsave_in_progress"] == "0" && i["aof_rewrite_in_progress"] == "0", err
	}
	for attempt := 1; before == nil; attempt++ {
		if err := tasks.Poll(ctx, isIdle); err != nil {
			return nil, err
		}
		_, err := d.local.do(ctx, "BGSAVE")
		if err == nil {
			before = now
		} else if !isReply(err) || attempt == maxSaveAttempts { // the server may just have started another child
			return nil, err
		}
	}
	err := tasks.Poll(ctx, func() (bool, error) {
		_, err := isIdle()
		return now["rdb_bgsave_in_progress"] == "0" && now["rdb_saves"] != before["rdb_saves"], err
	})
	if errors.Is(context.Cause(ctx), errDiskFills) { // a primary with a full disk would refuse writes
		cancelling, cancel := context.WithTimeout(context.WithoutCancel(ctx), updateTimeout)
		defer cancel()
		_, _ = d.local.do(cancelling, "BGSAVE", "CANCEL") // the child may have ended
	}
	if err == nil && now["rdb_last_bgsave_status"] != "ok" {
		return nil, errors.New("the server has reported a failure" + checkDisk)
	}
	return before, err
}

// checkSnapshot reads a whole snapshot without loading it.
func (m *machine) checkSnapshot(ctx context.Context, path string) (snapshotFacts, error) {
	out, err := tool.Run(ctx, nil /* env */, m.cfg.program(checkProgram), path)
	if err != nil {
		return snapshotFacts{}, fmt.Errorf("check the snapshot: %w", err)
	}
	return parseCheck(out)
}

// parseCheck parses the output of checkProgram.
func parseCheck(out string) (snapshotFacts, error) {
	fields := info{}
	for _, match := range checkedField.FindAllStringSubmatch(out, -1) {
		fields[match[1]] = match[2]
	}
	keys := checkedKeys.FindStringSubmatch(out)
	if keys == nil || fields["repl-id"] == "" || fields["repl-offset"] == "" {
		return snapshotFacts{}, fmt.Errorf("%s has not printed the position and the number of keys", checkProgram)
	}
	n, err := strconv.ParseInt(keys[1], 10, 64)
	return snapshotFacts{replicationID: fields["repl-id"], offset: fields.number("repl-offset"), keys: n}, err
}

// loadSnapshot lets a trial server load the snapshot in a directory, and compares its keys with the manifest. The
// server has the group's settings and modules, but no port. It changes no file.
func (m *machine) loadSnapshot(ctx context.Context, dir string, want repository.Manifest) error {
	var pid atomic.Int64
	t := trial{
		failure:    "cannot load the snapshot",
		directives: []directive{{"dir", dir}, {"appendonly", "no"}, {"save", ""}, {"oom-score-adj", "no"}},
		onStart: func(server int) {
			pid.Store(int64(server))
			// If memory runs out after all, the kernel should kill this server, and not one that has clients.
			_ = os.WriteFile(fmt.Sprintf("/proc/%d/oom_score_adj", server), []byte("1000"), 0)
		},
	}
	progress := func() int64 { return tool.Transferred(int(pid.Load())) }
	return tool.Watch(ctx, progress, func(ctx context.Context) error {
		return m.runTrial(ctx, m.settings.Load(), t, func(c *connection) error {
			i, err := c.info(ctx, "persistence")
			got := int64(i.number("rdb_last_load_keys_loaded") + i.number("rdb_last_load_keys_expired"))
			if err == nil && got != want.Keys {
				return fmt.Errorf("the server has loaded %d keys instead of %d", got, want.Keys)
			}
			return err
		})
	})
}

// checkRequirements is the substitute for loadSnapshot on a machine without enough memory for a second server.
func (m *machine) checkRequirements(ctx context.Context, want repository.Manifest) error {
	s := m.settings.Load()
	if databases, _ := strconv.Atoi(s.normal.parameters["databases"]); databases < want.Databases {
		return fmt.Errorf("the snapshot needs %d databases: raise the parameter databases", want.Databases)
	}
	return m.withTrialServer(ctx, s, func(c *connection) error {
		i, err := c.info(ctx, "modules")
		for _, name := range want.Modules {
			if err == nil && !slices.Contains(i.moduleNames(), name) {
				err = fmt.Errorf("the snapshot may need the module %s: add it to the agent's file", name)
			}
		}
		return err
	})
}

// spareMemory returns the bytes that a further server may use, beside servers that use the given bytes.
func (m *machine) spareMemory(used int64) int64 {
	spare := m.memory - used
	text, _ := os.ReadFile("/proc/meminfo") // without it, only the limit counts
	var kilobytes int64
	if _, err := fmt.Sscan(parseInfo(string(text))["MemAvailable"], &kilobytes); err == nil {
		spare = min(spare, kilobytes<<10)
	}
	return spare
}

// sizeOfFiles returns the bytes in those files of a directory that match a pattern.
func sizeOfFiles(dir, pattern string) (bytes int64) {
	names, _ := fs.Glob(os.DirFS(dir), pattern) // the patterns are valid
	for _, name := range names {
		if file, err := os.Stat(filepath.Join(dir, name)); err == nil {
			bytes += file.Size()
		}
	}
	return bytes
}

// bufferBytes returns the memory of a server that a server without clients and replicas would not need for its data.
func (i info) bufferBytes() uint64 {
	return i.number("mem_total_replication_buffers") + i.number("mem_clients_normal") + i.number("mem_aof_buffer")
}

// usedDatabases returns one more than the highest number of a database with keys.
func (i info) usedDatabases() (n int) {
	for key := range i {
		if number, err := strconv.Atoi(strings.TrimPrefix(key, "db")); err == nil {
			n = max(n, number+1)
		}
	}
	return n
}

func (i info) moduleNames() (names []string) {
	for _, key := range slices.Sorted(maps.Keys(i)) {
		if name, isModule := strings.CutPrefix(key, modulePrefix); isModule {
			names = append(names, name)
		}
	}
	return names
}
