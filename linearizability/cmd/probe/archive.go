package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// archivedDB gives one shard a repository, which is a directory that all machines share. A backup is a file in the
// format that shardkv restores. Its name is the time of its start, in Unix microseconds. The file is not synced,
// so a loss of power can make a restore fail.
type archivedDB struct {
	probedDB
	db         *shardkv.DB
	shard      shard.ID
	repository string
}

// Status implements shard.Storage.
func (a archivedDB) Status(ctx context.Context, ids ...shard.ID) ([]shard.Status, error) {
	all, err := a.probedDB.Status(ctx, ids...)
	for i := range all {
		if all[i].ID == a.shard {
			all[i].Archive = &shard.Archive{Repository: a.repository}
		}
	}
	return all, err
}

// BackUp implements shard.Archiver.
func (a archivedDB) BackUp(ctx context.Context, id shard.ID, _ shard.Epoch, _ bool) error {
	path := filepath.Join(a.repository, fmt.Sprint(time.Now().UnixMicro()))
	resp, err := a.db.Do(ctx, &kvpb.DoRequest{Shard: uint32(id), Txn: &kvpb.Txn{ReadTo: []byte{0xff}}})
	if resp.GetResult() == nil {
		return errors.Join(err, errors.New("the copy does not serve"))
	}
	values := map[string]string{}
	for _, item := range resp.Result.Items {
		values[string(item.Key)] = string(item.Value)
	}
	text, _ := json.Marshal(values) // strings can always be encoded
	return errors.Join(os.MkdirAll(a.repository, 0o755), os.WriteFile(path, text, 0o644))
}

// ListBackups implements shard.Archiver.
func (a archivedDB) ListBackups(context.Context, shard.ID) (all []shard.Backup, _ error) {
	files, err := os.ReadDir(a.repository)
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	}
	for _, f := range files {
		micros, invalid := strconv.ParseInt(f.Name(), 10, 64)
		err = errors.Join(err, invalid)
		started := time.UnixMicro(micros)
		all = append(all, shard.Backup{Name: f.Name(), Started: started, Finished: started})
	}
	return all, err
}
