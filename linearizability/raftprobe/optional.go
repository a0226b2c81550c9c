package raftprobe

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/pools"
)

// This file implements the optional interfaces of a shard.Raft.

// keptName is the name of a log that was set aside, with its shard, cluster and member.
const keptName = "set-aside-%d-%d-%d"

// Describe implements shard.Describer.
func (*DB) Describe() shard.Description { return shard.Description{Name: "raftprobe"} }

// SetAside implements shard.Keeper.
func (d *DB) SetAside(ctx context.Context, id shard.ID, _ []byte) error {
	defer d.lockShard(id)()
	m := d.member(id)
	if m == nil || ctx.Err() != nil {
		return ctx.Err()
	}
	kept := filepath.Join(d.cfg.Dir, fmt.Sprintf(keptName, id, m.id.Cluster, m.id.Member))
	return d.retire(m, func(path string) error { return os.Rename(path, kept) })
}

// ListKept implements shard.Keeper.
func (d *DB) ListKept(context.Context) (all []shard.Kept, _ error) {
	files, err := os.ReadDir(d.cfg.Dir)
	for _, f := range files {
		var id shard.Identity
		if _, err := fmt.Sscanf(f.Name(), keptName, &id.Shard, &id.Cluster, &id.Member); err != nil {
			continue
		}
		if info, err := f.Info(); err == nil { // otherwise it has just been deleted
			kept := shard.Kept{Name: f.Name(), Shard: id.Shard, Bytes: info.Size(), Since: info.ModTime()}
			kept.Location = filepath.Join(d.cfg.Dir, f.Name())
			all = append(all, kept)
		}
	}
	return all, err
}

// DeleteKept implements shard.Keeper.
func (d *DB) DeleteKept(ctx context.Context, name string) error {
	all, err := d.ListKept(ctx)
	for _, kept := range all {
		if kept.Name == name {
			return errors.Join(os.Remove(kept.Location), syncDir(d.cfg.Dir))
		}
	}
	return err
}

// AdvanceStamps implements shard.Stamper.
func (d *DB) AdvanceStamps(ctx context.Context) (map[shard.ID]shard.Stamp, error) {
	ctx, cancel := context.WithTimeout(ctx, diskPatience) // a member may go down, and then answers no call
	defer cancel()
	all := map[shard.ID]shard.Stamp{}
	var mu sync.Mutex
	var wg sync.WaitGroup
	for _, m := range d.list() {
		if m.started.Err() == nil || len(m.status().Conditions) > 0 {
			continue
		}
		wg.Go(func() {
			var stamp shard.Stamp
			err := m.call(ctx, func() error {
				stamp = m.loop.advanceStamp()
				return nil
			})
			mu.Lock()
			defer mu.Unlock()
			if err == nil && stamp != 0 {
				all[m.id.Shard] = stamp
			}
		})
	}
	wg.Wait()
	return all, nil
}

// BackUp implements shard.Archiver. The name of a backup is the time of its start, in Unix microseconds.
func (d *DB) BackUp(ctx context.Context, id shard.ID, _ shard.Epoch, _ bool) error {
	m, started := d.member(id), time.Now()
	if m == nil {
		return errNoMember
	}
	all, err := m.execute(ctx, &kvpb.Txn{ReadTo: []byte{0xff}})
	if err != nil {
		return err
	}
	dir := filepath.Join(d.cfg.Repository, fmt.Sprint(id))
	return errors.Join(makeDir(dir), writeSynced(filepath.Join(dir, fmt.Sprint(started.UnixMicro())), encode(all)))
}

// ListBackups implements shard.Archiver.
func (d *DB) ListBackups(_ context.Context, id shard.ID) (all []shard.Backup, _ error) {
	files, err := os.ReadDir(filepath.Join(d.cfg.Repository, fmt.Sprint(id)))
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	}
	for _, f := range files {
		var micros int64
		_, invalid := fmt.Sscan(f.Name(), &micros)
		err = errors.Join(err, invalid)
		started := time.UnixMicro(micros)
		all = append(all, shard.Backup{Name: f.Name(), Started: started, Finished: started})
	}
	return all, err
}

// Configure implements shard.Configurable. The only setting is commit_delay, for which each request waits.
func (d *DB) Configure(_ context.Context, c shard.Config) error {
	delay, err := parseCommitDelay(c)
	if err == nil {
		d.commitDelay.Store(int64(delay))
	}
	return err
}

// Verify implements shard.Configurable.
func (d *DB) Verify(_ context.Context, c shard.Config) (v shard.Verification, _ error) {
	want, err := parseCommitDelay(c)
	if got := time.Duration(d.commitDelay.Load()); got != want {
		v.Differences = map[string]string{"commit_delay": got.String()}
	}
	return v, err
}

// Vitals implements shard.Monitored.
func (d *DB) Vitals(context.Context) (v shard.Vitals, _ error) {
	v.Pools = pools.Disks(map[shard.Use][]string{shard.UseData: {d.cfg.Dir}})
	if began := d.syncingSince.Load(); began != nil && time.Since(*began) > diskPatience {
		v.Conditions = v.Conditions.With("disk-hung", shard.Blocked, "the disk does not complete a sync")
	}
	return v, nil
}

// probeDisk syncs regularly, so that an idle database notices a disk that hangs.
func (d *DB) probeDisk() {
	for sleep(d.ctx, diskInterval) {
		d.syncingSince.Store(new(time.Now()))
		_ = writeSynced(filepath.Join(d.cfg.Dir, "probe"), nil) // the members report the errors of their writes
		d.syncingSince.Store(nil)
	}
}

func parseCommitDelay(c shard.Config) (time.Duration, error) {
	var settings struct {
		CommitDelay string `json:"commit_delay"`
	}
	in := json.NewDecoder(bytes.NewReader(c.Settings))
	in.DisallowUnknownFields()
	if err := in.Decode(&settings); err != nil {
		return 0, err
	}
	if len(c.Features) > 0 {
		return 0, fmt.Errorf("unknown features %q", c.Features)
	}
	return time.ParseDuration(cmp.Or(settings.CommitDelay, "0s"))
}
