package etcd

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strconv"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
)

// This file deletes and keeps the data of members. Whatever a member has acknowledged, a majority has too. So data is
// redundant if the agent has seen its member with a leader, and if the cluster has continued without it. If Cairn does
// not know the latter, it calls SetAside before Delete.

// labelEpoch is the epoch of all labels, because etcd's terms say nothing about the worth of data.
const labelEpoch = 0

var isReplicated = datadir.RedundantAt(labelEpoch)

// Delete implements shard.Raft. It keeps data that is not known to have been that of a working member.
func (s *Storage) Delete(ctx context.Context, id shard.ID) error {
	if _, err := s.server(id); err != nil { // Status has not reported such data, so Cairn has not judged it
		return s.SetAside(ctx, id, nil /* note */)
	}
	return s.remove(id, func(data *datadir.Dir) (string, error) { return data.Discard(isReplicated) })
}

// SetAside implements shard.Keeper.
func (s *Storage) SetAside(_ context.Context, id shard.ID, _ []byte) error {
	return s.remove(id, func(data *datadir.Dir) (string, error) {
		return data.SetAside(data.KeptSuffix(), "Cairn has asked for it")
	})
}

// ListKept implements shard.Keeper.
func (s *Storage) ListKept(ctx context.Context) (all []shard.Kept, _ error) {
	ids, err := s.shardsOnDisk()
	for _, id := range ids {
		kept, listErr := s.dataDir(id).ListKept(ctx)
		all = append(all, kept...)
		err = errors.Join(err, listErr)
	}
	return all, err
}

// DeleteKept implements shard.Keeper.
func (s *Storage) DeleteKept(_ context.Context, name string) error {
	ids, err := s.shardsOnDisk()
	for _, id := range ids {
		err = errors.Join(err, s.dataDir(id).DeleteKept(name))
	}
	return err
}

// remove stops the member of a shard, if there is one. It then disposes of its data, and forgets it.
func (s *Storage) remove(id shard.ID, dispose func(*datadir.Dir) (kept string, _ error)) error {
	s.lifecycle.Lock()
	defer s.lifecycle.Unlock()
	data := s.dataDir(id)
	if srv, err := s.server(id); err == nil {
		srv.stop()
		data = srv.data
	}
	if _, err := dispose(data); err != nil {
		return err
	}
	if err := data.RemoveStateFiles(); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.servers, id)
	return nil
}

func (s *Storage) dataDir(id shard.ID) *datadir.Dir {
	return datadir.New(datadir.Config{
		Shard:    id,
		Path:     filepath.Join(s.dir(id), "data"),
		StateDir: s.dir(id),
		Log:      s.log.With("shard", id),
	})
}

// shardsOnDisk returns the shards that have a directory.
func (s *Storage) shardsOnDisk() (ids []shard.ID, _ error) {
	entries, err := os.ReadDir(s.cfg.Directory)
	for _, e := range entries {
		if id, err := strconv.ParseUint(e.Name(), 10, 32); err == nil {
			ids = append(ids, shard.ID(id))
		}
	}
	return ids, err
}
