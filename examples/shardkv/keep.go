package shardkv

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// This file implements the optional interfaces shard.Keeper and shard.Salvager. Data that was set aside is a file in
// the database's directory, so that an operator can read it. Its first line is a keptHeader in JSON. Each further line
// is an item, or a transaction that was discarded from the log.

// keptName is the name of such a file. It has the shard, and the time in nanoseconds.
const keptName = "set-aside-%d-%d.json"

type keptHeader struct {
	Content string
	Note    []byte `json:",omitempty"`
}

// setAside moves a copy to a file.
func (d *DB) setAside(ctx context.Context, id shard.ID, note []byte) error {
	r := d.lockCopy(id, false /* create */)
	defer r.mu.Unlock()
	if !r.meta.Exists || ctx.Err() != nil { // a cancelled call may arrive after the next Follow
		return ctx.Err()
	}
	r.stop()
	r.keepItems(note)
	epoch, lineage := r.meta.Epoch, r.meta.Lineage
	b := d.pebble.NewBatch()
	eraseExtents(b, r.extents()...)
	r.retire(b)
	r.meta.Epoch, r.meta.Lineage = epoch, lineage
	r.write(b)
	r.persist()
	return nil
}

// keepItems saves the items as of the end of the log, and returns the path of the file. The copy must not lead.
func (r *replica) keepItems(note []byte) string {
	r.apply(r.meta.Last.Offset)
	header := keptHeader{Content: fmt.Sprintf("the items at %v", position(r.meta.Last)), Note: note}
	return r.keep(header, func(yield func(proto.Message) bool) {
		for item := range r.items(r.db.pebble, shard.Span{}) {
			yield(item)
		}
	})
}

// keepSuperseded saves the items of a copy that may have acknowledged writes which a recovery has lost. Its log would
// not suffice, because that has only the latest writes.
func (r *replica) keepSuperseded() {
	if end := position(r.meta.Last); end.Offset > 0 && end != r.keptAt {
		r.keptAt = end
		r.setAside = "the items from before the recovery are in " + r.keepItems(nil /* note */)
		r.notifyCairn()
	}
}

// keepTail saves the transactions after an offset before they are discarded. It does so only with asynchronous
// replication, where a former leader may have acknowledged them to clients.
func (r *replica) keepTail(offset uint64) {
	offset = max(offset, r.meta.Start.Offset)
	end := position(r.meta.Last)
	if !r.assignment.Mode.Async || offset >= end.Offset || end == r.keptAt {
		return
	}
	content := fmt.Sprintf("records %d to %d", offset+1, end.Offset)
	path := r.keep(keptHeader{Content: content}, func(yield func(proto.Message) bool) {
		for at, txn := offset+1, (&kvpb.Txn{}); at <= end.Offset; at++ {
			must(proto.Unmarshal(r.record(at).Txn, txn))
			yield(txn)
		}
	})
	r.keptAt, r.setAside = end, content+" are in "+path
	r.notifyCairn()
}

// keep writes a file atomically and durably, and returns its path. It consumes all lines.
func (r *replica) keep(header keptHeader, lines iter.Seq[proto.Message]) string {
	disk, partial := r.db.disk, filepath.Join(r.db.dir, fmt.Sprintf("partial-%d.json", r.id))
	f, err := disk.Create(partial, vfs.WriteCategoryUnspecified)
	must(err)
	w := bufio.NewWriter(f)
	must(json.NewEncoder(w).Encode(header))
	for m := range lines {
		line, err := protojson.Marshal(m)
		must(err)
		_, err = w.Write(append(line, '\n'))
		must(err)
	}
	must(errors.Join(w.Flush(), f.Sync(), f.Close()))
	path := filepath.Join(r.db.dir, fmt.Sprintf(keptName, r.id, r.db.uniqueTime()))
	must(disk.Rename(partial, path))
	dir, err := disk.OpenDir(r.db.dir)
	disk.check(err)
	must(errors.Join(dir.Sync(), dir.Close()))
	return path
}

// uniqueTime returns the time in nanoseconds, or more if the clock has not advanced since the previous call.
func (d *DB) uniqueTime() int64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.lastKept = max(d.lastKept+1, time.Now().UnixNano())
	return d.lastKept
}

// listKept describes all files that keep has written.
func (d *DB) listKept() (all []shard.Kept, _ error) {
	names, err := d.disk.List(d.dir)
	if err != nil {
		return nil, err
	}
	for _, name := range slices.DeleteFunc(names, func(name string) bool { return !isKept(name) }) {
		k := shard.Kept{Name: name, Location: filepath.Join(d.dir, name)}
		_, _ = fmt.Sscanf(name, keptName, &k.Shard, new(int64)) // a file that was renamed counts for shard 0
		info, err := d.disk.Stat(k.Location)
		if err != nil {
			return nil, err
		}
		k.Bytes, k.Since = info.Size(), info.ModTime()
		f, err := d.disk.Open(k.Location)
		if err != nil {
			return nil, err
		}
		var header keptHeader
		_ = json.NewDecoder(f).Decode(&header) // a damaged file has no note, so it is never salvaged
		_ = f.Close()                          // read-only
		k.Note = header.Note
		all = append(all, k)
	}
	return all, nil
}

func isKept(name string) bool {
	return strings.HasPrefix(name, "set-aside-") && filepath.Base(name) == name
}

// deleteKept deletes a file that keep has written.
func (d *DB) deleteKept(name string) error {
	if !isKept(name) {
		return nil
	}
	return d.disk.RemoveAll(filepath.Join(d.dir, name))
}

// salvage creates a copy from the items in some files. Like a snapshot, they go to the incoming extent first.
func (d *DB) salvage(ctx context.Context, to shard.Part, from []shard.KeptSpan) error {
	r := d.lockCopy(to.ID, true /* create */)
	defer r.mu.Unlock()
	if r.meta.Exists || ctx.Err() != nil {
		return ctx.Err()
	}
	b := d.pebble.NewBatch()
	eraseExtents(b, r.incoming()) // an earlier call may have failed halfway
	extent := newExtent(to.Span)
	r.meta.Incoming = extent
	chunks := []chunk{{start: to.Span.Start}}
	for _, source := range from {
		err := d.readKept(source, func(item *kvpb.Item) {
			if chunks[len(chunks)-1].bytes > int64(batchBytes) {
				chunks = append(chunks, chunk{start: string(item.Key)})
				r.write(b)
				b = d.pebble.NewBatch()
			}
			chunks[len(chunks)-1].bytes += itemSize(item)
			must(b.Set(slices.Concat(extent.Prefix, item.Key), encode(item), nil))
		})
		if err != nil {
			r.write(b)
			return err
		}
	}
	for _, c := range chunks {
		storeChunk(b, extent, c)
	}
	r.inherit(b, to, []*kvpb.Extent{extent}, chunks)
	r.write(b)
	r.persist()
	d.index.replace(to)
	return nil
}

// readKept calls visit for the items of a file that lie in a span, in key order.
func (d *DB) readKept(source shard.KeptSpan, visit func(*kvpb.Item)) error {
	f, err := d.disk.Open(filepath.Join(d.dir, source.Name))
	if err != nil {
		return err
	}
	defer f.Close()
	lines := json.NewDecoder(f)
	for err = lines.Decode(&keptHeader{}); err == nil; {
		var line json.RawMessage
		item := &kvpb.Item{}
		if err = lines.Decode(&line); errors.Is(err, io.EOF) {
			return nil
		} else if err == nil {
			err = protojson.Unmarshal(line, item)
		}
		if err == nil && source.Span.Contains(item.Key) {
			visit(item)
		}
	}
	return fmt.Errorf("read %s: %w", source.Name, err)
}
