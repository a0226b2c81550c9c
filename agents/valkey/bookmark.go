package valkey

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cairndb/cairn/shard"
)

// The position of an append-only file
//
// The file records no position, but it receives each write in the form in which the replicas receive it. So the agent
// notes which place in the file belongs to which offset. After a crash, it adds what the file has gained since:
//
//	offset = bookmark.Offset + (bytes in the file - bookmark.Size)
//
// The result also falls if a power failure has taken the end of the file. It lacks the part of the stream that never
// reaches the file: PUBLISH, and the requests of WAIT. So the bookmark must be recent, and the kit stores one with each
// position. The driver stores a further one before the server leads or follows, which covers the first second.

// selectBytes is the size of the SELECT with which the server begins each increment. The stream does not have it.
const selectBytes = uint64(len("*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n"))

// bookmark ties an offset of the replication stream to a place in the append-only file. The zero value is none.
type bookmark struct {
	ID     string `json:"id"` // of the stream
	Offset uint64 `json:"offset"`
	// Increment is the sequence number of the file that receives the writes, and Size is its size at Offset. Both are 0
	// if the server awaits a full copy, which replaces all files, and has at least that offset.
	Increment uint64 `json:"increment,omitempty"`
	Size      uint64 `json:"size,omitempty"`
}

// increment is one of the files that have the writes after the base. Each rewrite begins a new one.
type increment struct{ sequence, size uint64 }

// journalLayout relates the size that a server reports for all its files to a place in the last one.
type journalLayout struct {
	generation   string // the value of info.journalGeneration for which the other fields hold
	increment    uint64 // the sequence number of the last file
	earlierBytes uint64 // the part of aof_current_size that is not in that file
}

// offsetIn returns the offset that the increments have reached. If a rewrite or a full copy has deleted the bookmark's
// increment, the distance to the present ones is unknown, and counts as 0.
func (b bookmark) offsetIn(increments []increment) uint64 {
	first := slices.IndexFunc(increments, func(f increment) bool { return f.sequence == b.Increment })
	if first < 0 && b.Increment != 0 {
		return b.Offset
	}
	end := b.Offset
	for _, f := range increments[max(first, 0):] {
		end += f.size
		if f.sequence != b.Increment || b.Size == 0 {
			end -= min(f.size, selectBytes)
		}
	}
	return end - min(end, b.Size)
}

// positionIn returns the position that the increments have reached, or the zero value if the bookmark does not tell.
func (h history) positionIn(increments []increment, b bookmark) shard.Position {
	position, _ := h.positionAt(b.ID, b.offsetIn(increments))
	return position
}

// bookmarkFor returns the bookmark that holds once a server follows a leader. present is the server's latest bookmark,
// i and at are its state and position, and theirs is the ancestry of the leader.
func bookmarkFor(present bookmark, i info, at shard.Position, leader info, theirs history) bookmark {
	own := theirs[len(theirs)-1]
	switch {
	case present != bookmark{} && present.Offset == at.Offset && theirs.includes(at):
		present.ID = own.ID
		return present
	case present != bookmark{} || at != shard.Position{} || i.hasKeys():
		return bookmark{}
	case own.After == shard.Position{}: // a bookmark counts only for a server with keys, which outranks an empty one
		return bookmark{ID: own.ID, Offset: max(leader.offset(), own.Start+1)}
	}
	return bookmark{ID: own.ID, Offset: leader.offset()}
}

// placeJournal returns the position of a server that has loaded its append-only file, or the zero value if the last
// stored position is all that is known. The server has cut off an incomplete command, so only whole writes count.
func (d *driver) placeJournal() shard.Position {
	data := d.record.Load()
	increments, _, err := d.readIncrements()
	if err != nil {
		return shard.Position{}
	}
	stored, text := d.server.LastPosition()
	first := data.History.positionIn(increments, data.Bookmark)
	var latest bookmark
	if json.Unmarshal([]byte(text), &latest) == nil {
		estimates := []shard.Position{first, data.History.positionIn(increments, latest)}
		return slices.MaxFunc(estimates, shard.Position.Compare)
	}
	if first.Compare(stored) > 0 {
		return first
	}
	return shard.Position{}
}

// bookmarkOf returns the bookmark of a server with the state i, or none if its append-only file is not complete. It
// touches the disk only after the set of files has changed.
func (d *driver) bookmarkOf(ctx context.Context, i info) bookmark {
	if !i.hasJournal() || !d.record.Load().Journaled {
		d.layout = journalLayout{}
		return bookmark{}
	}
	if d.layout.generation != i.journalGeneration() {
		d.layout = d.readLayout(ctx, i)
	}
	size := i.number("aof_current_size") + i.number("aof_buffer_length")
	if d.layout.increment == 0 || size < d.layout.earlierBytes {
		return bookmark{}
	}
	return bookmark{
		ID:        i["master_replid"],
		Offset:    i.offset(),
		Increment: d.layout.increment,
		Size:      size - d.layout.earlierBytes,
	}
}

// readLayout returns the layout of a server that has just had the state i. It returns none after an error, or if the
// files have changed since, so that the next observation tries again.
func (d *driver) readLayout(ctx context.Context, i info) journalLayout {
	increments, total, err := d.readIncrements()
	if err != nil || len(increments) == 0 {
		return journalLayout{}
	}
	now, err := d.local.info(ctx, "persistence")
	if err != nil || now.journalGeneration() != i.journalGeneration() {
		return journalLayout{}
	}
	if now["aof_current_size"] == i["aof_current_size"] { // it still counts an incomplete command that it has cut off
		total = max(total, i.number("aof_current_size"))
	}
	last := increments[len(increments)-1]
	return journalLayout{generation: i.journalGeneration(), increment: last.sequence, earlierBytes: total - last.size}
}

// readIncrements returns the increments in order, and their size together with that of the base.
func (d *driver) readIncrements() (all []increment, totalBytes uint64, _ error) {
	path := filepath.Join(d.server.DataDir, manifestFile)
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, 0, err
	}
	for line := range strings.Lines(string(text)) {
		var name, kind string
		var sequence uint64
		if _, err := fmt.Sscanf(line, "file %s seq %d type %s", &name, &sequence, &kind); err != nil {
			return nil, 0, fmt.Errorf("read %s: %w", path, err)
		}
		if kind == "h" { // a rewrite has replaced it
			continue
		}
		file, err := os.Stat(filepath.Join(filepath.Dir(path), name))
		if err != nil {
			return nil, 0, err
		}
		totalBytes += uint64(file.Size())
		if kind == "i" {
			all = append(all, increment{sequence: sequence, size: uint64(file.Size())})
		}
	}
	return all, totalBytes, nil
}

// encode returns supervisor.Observation.Bookmark.
func (b bookmark) encode() string {
	if b == (bookmark{}) {
		return ""
	}
	text, _ := json.Marshal(b) // it has only strings and numbers
	return string(text)
}

// journalGeneration changes when a rewrite begins or ends, and when a full copy replaces the files.
func (i info) journalGeneration() string {
	return i["aof_rewrites"] + " " + i["aof_rewrite_in_progress"] + " " + i["aof_base_size"]
}
