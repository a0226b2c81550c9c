package raftkv

import (
	"bytes"
	"encoding/gob"
	"errors"
	"io"
	"maps"
	"sync/atomic"

	"github.com/hashicorp/raft"
)

// command is an entry of the log. Reads go through the log too, which is the simplest way to make them linearizable.
type command struct {
	Key, Value string
	IsWrite    bool
}

// table is the data of one shard. Raft calls its methods one at a time, except for Bytes. A key without a value does
// not exist.
type table struct {
	values map[string]string
	bytes  atomic.Int64
}

// snapshot is a copy of a table's values.
type snapshot map[string]string

func (c command) encode() []byte {
	var b bytes.Buffer
	_ = gob.NewEncoder(&b).Encode(c) // strings cannot fail, nor can a buffer
	return b.Bytes()
}

// Apply executes a committed command, and returns the value of its key.
func (t *table) Apply(entry *raft.Log) any {
	var c command
	if err := gob.NewDecoder(bytes.NewReader(entry.Data)).Decode(&c); err != nil {
		panic(err) // a copy that skipped the entry would differ from the others
	}
	if c.IsWrite {
		t.set(c.Key, c.Value)
	}
	return t.values[c.Key]
}

func (t *table) set(key, value string) {
	if old, ok := t.values[key]; ok {
		delete(t.values, key)
		t.bytes.Add(-int64(len(key) + len(old)))
	}
	if value != "" {
		t.values[key] = value
		t.bytes.Add(int64(len(key) + len(value)))
	}
}

func (t *table) Bytes() int64 { return t.bytes.Load() }

func (t *table) Snapshot() (raft.FSMSnapshot, error) { return snapshot(maps.Clone(t.values)), nil }

func (t *table) Restore(r io.ReadCloser) error {
	var s snapshot
	if err := gob.NewDecoder(r).Decode(&s); err != nil {
		return err
	}
	clear(t.values)
	t.bytes.Store(0)
	for key, value := range s {
		t.set(key, value)
	}
	return nil
}

func (s snapshot) Persist(sink raft.SnapshotSink) error {
	if err := gob.NewEncoder(sink).Encode(s); err != nil {
		return errors.Join(err, sink.Cancel())
	}
	return sink.Close()
}

func (s snapshot) Release() {}
