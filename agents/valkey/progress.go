package valkey

import (
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
)

// syncWait measures a replica's wait for its full sync by the work of the primary's child. That child first finishes a
// snapshot, a rewrite or the sync of another replica, and the next one may save the data to disk before it is sent.
type syncWait struct {
	isWaiting bool
	children  int   // that have ended during the wait
	earlier   int64 // the keys of those children
	current   int64 // the keys of the latest child
}

// update is called with the state of the primary. address is that of the replica.
func (w *syncWait) update(primary info, address string) {
	w.isWaiting = primary.hasInFullSync(address)
	keys := primary.childProgress().Done
	if !w.isWaiting || keys == 0 {
		return
	}
	if keys < w.current && w.children < maxAwaitedChildren {
		w.children++
		w.earlier += w.current
	}
	w.current = keys
}

// describe adds the wait to the observation of the replica.
func (w *syncWait) describe(o *supervisor.Observation) {
	switch keys := w.earlier + w.current; {
	case o.Streaming || o.Primary:
		*w = syncWait{}
	case o.Cloning:
		o.Progress.Done += keys
		if o.Progress.Total > 0 {
			o.Progress.Total += keys
		}
	case w.isWaiting:
		o.Conditions = append(o.Conditions, shard.Condition{
			Kind:   "cloning", // as the kit names the transfer itself, so that Done continues
			Text:   "the server waits until its primary can send all data",
			Effect: shard.Unfit,
			Done:   max(keys, 1),
		})
	}
}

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
		return i.childProgress()
	}
	return supervisor.Progress{}
}

// childProgress returns that of the child which writes a snapshot or an append-only file. It advances every 1024 keys.
func (i info) childProgress() supervisor.Progress {
	return i.progressOf("current_save_keys_processed", "current_save_keys_total")
}

func (i info) progressOf(done, total string) supervisor.Progress {
	return supervisor.Progress{Done: int64(i.number(done)), Total: int64(i.number(total))}
}
