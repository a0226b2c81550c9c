package valkey

import "github.com/cairndb/cairn/shard/supervisor"

// loadingError describes a server that loads a file, or the data that its primary sends.
func (i info) loadingError() error {
	return supervisor.LoadingError{Progress: i.progressOf("loading_loaded_bytes", "loading_total_bytes")}
}

// progress returns that of a full sync, or else that of the rewrite that a replica's append-only file needs.
func (i info) progress() supervisor.Progress {
	switch {
	case i["master_sync_in_progress"] == "1":
		return i.progressOf("master_sync_read_bytes", "master_sync_total_bytes")
	case i["aof_rewrite_in_progress"] == "1" && !i.isPrimary() && !i.rewriteFailed():
		return i.progressOf("current_save_keys_processed", "current_save_keys_total")
	}
	return supervisor.Progress{}
}

func (i info) progressOf(done, total string) supervisor.Progress {
	return supervisor.Progress{Done: int64(i.number(done)), Total: int64(i.number(total))}
}
