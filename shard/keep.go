package shard

import (
	"context"
	"time"
)

// Keeper is an optional interface of a Storage. It lets Cairn move a copy out of the way instead of deleting it, or
// waiting for an operator. It also lets operators rebuild a copy, and list and delete what was set aside. Agents offer
// it as the feature "keep".
type Keeper interface {
	// SetAside stops the copy, and moves all its data to a place where no other method changes it. That includes
	// records that are not committed, and data that is damaged or that the storage does not recognize. Afterwards the
	// copy is Missing, durably, but keeps its accepted epoch. SetAside does nothing if there is no data. After a crash,
	// the copy may still exist, or exist twice.
	//
	// A Salvager stores note, which has at most 4 KiB, and returns it in Kept.Note. Other storages may ignore it.
	SetAside(ctx context.Context, id ID, note []byte) error
	// ListKept returns everything that SetAside has kept, and all that the storage has set aside itself (see
	// Divergence.SetAside). Drop changes none of that.
	ListKept(ctx context.Context) ([]Kept, error)
	// DeleteKept deletes the data that ListKept reports under a name. It does nothing for any other name. Cairn calls
	// it only if an operator asks for that.
	DeleteKept(ctx context.Context, name string) error
}

// Kept describes data that was set aside.
type Kept struct {
	Name     string // unique in the storage, and never used again; without spaces and slashes
	Shard    ID
	Location string // where an operator finds the data, such as a path
	Bytes    int64
	Since    time.Time // when it was set aside
	Note     []byte    // the argument of SetAside, or nil
}

// Salvager is an optional interface of a Storage that is a Splitter too. It lets a recovery continue a shard from the
// copies of earlier shards, if all later copies are lost. Agents offer it as the feature "salvage".
type Salvager interface {
	Keeper
	// Salvage creates the copy to.ID from data that SetAside has kept, atomically and durably, and leaves that data
	// unchanged. It does nothing if the copy exists. Afterwards the copy is like the result of a Cut: it is whole at
	// to.Position, and has all writes of the sources to their spans.
	//
	// The spans are ordered, do not overlap, and lie within to.Span. Keys outside them do not exist in the new copy. If
	// ctx has already ended, change nothing. If it ends later, continue, so that a repeated call finds the work done.
	Salvage(ctx context.Context, to Part, from []KeptSpan) error
}

// KeptSpan is a part of the data that ListKept reports under a name.
type KeptSpan struct {
	Name string
	Span Span
}
