package engine

import (
	"bytes"
	"errors"

	"github.com/tidwall/btree"

	"github.com/cairndb/cairn/kv/keys"
)

// memIter iterates over an immutable tree.
type memIter struct {
	iter     btree.IterG[item]
	opts     IterOptions
	prefix   []byte // set by SeekPrefixGE, otherwise nil
	position memPosition
	err      error
}

var (
	errOutOfBounds = errors.New("SeekPrefixGE: prefix outside the iterator's bounds")
	errSplitUpper  = errors.New("NextPrefix: the iterator's upper bound is between versions of a key")
)

type memPosition uint8

const (
	unpositioned memPosition = iota
	onKey
	beforeAll // before the first key within the bounds
	afterAll
)

func newMemIter(t *btree.BTreeG[item], o IterOptions) *memIter {
	return &memIter{iter: t.Iter(), opts: o}
}

// afterForwardMove updates the position after a move to higher keys, and reports whether the iterator is valid.
func (i *memIter) afterForwardMove(found bool) bool {
	i.position = afterAll
	if found {
		k := i.iter.Item().key
		if bytes.Compare(k, i.opts.Upper) < 0 && (i.prefix == nil || bytes.Equal(k[:keys.Split(k)], i.prefix)) {
			i.position = onKey
		}
	}
	return i.position == onKey
}

// afterBackwardMove updates the position after a move to lower keys, and reports whether the iterator is valid.
func (i *memIter) afterBackwardMove(found bool) bool {
	i.position = beforeAll
	if found && bytes.Compare(i.iter.Item().key, i.opts.Lower) >= 0 {
		i.position = onKey
	}
	return i.position == onKey
}

func (i *memIter) seekGE(key []byte) bool {
	if bytes.Compare(key, i.opts.Lower) < 0 {
		key = i.opts.Lower
	}
	return i.afterForwardMove(i.iter.Seek(item{key: key}))
}

func (i *memIter) SeekGE(key []byte) bool {
	i.prefix = nil
	return i.seekGE(key)
}

func (i *memIter) SeekPrefixGE(key []byte) bool {
	i.prefix = append([]byte{}, key[:keys.Split(key)]...)
	hasPrefix := func(bound []byte) bool { return bytes.Equal(bound[:keys.Split(bound)], i.prefix) }
	if bytes.Compare(key, i.opts.Lower) < 0 && !hasPrefix(i.opts.Lower) ||
		bytes.Compare(key, i.opts.Upper) > 0 && !hasPrefix(i.opts.Upper) {
		i.err, i.position = errOutOfBounds, afterAll
		return false
	}
	return i.seekGE(key)
}

func (i *memIter) SeekLT(key []byte) bool {
	i.prefix = nil
	if bytes.Compare(key, i.opts.Upper) > 0 {
		key = i.opts.Upper
	}
	if i.iter.Seek(item{key: key}) {
		return i.afterBackwardMove(i.iter.Prev())
	}
	return i.afterBackwardMove(i.iter.Last())
}

func (i *memIter) First() bool { return i.SeekGE(i.opts.Lower) }
func (i *memIter) Last() bool  { return i.SeekLT(i.opts.Upper) }

func (i *memIter) Next() bool {
	switch i.position {
	case onKey:
		return i.afterForwardMove(i.iter.Next())
	case beforeAll:
		return i.First()
	}
	return false
}

func (i *memIter) Prev() bool {
	switch i.position {
	case onKey:
		return i.afterBackwardMove(i.iter.Prev())
	case afterAll:
		return i.Last()
	}
	return false
}

func (i *memIter) NextPrefix() bool {
	switch {
	case keys.Split(i.opts.Upper) != len(i.opts.Upper):
		i.err, i.position = errSplitUpper, afterAll
		return false
	case i.position != onKey:
		return i.Next()
	}
	k := i.iter.Item().key
	return i.seekGE(immediateSuccessor(nil, k[:keys.Split(k)]))
}

func (i *memIter) Valid() bool            { return i.position == onKey }
func (i *memIter) Key() []byte            { return i.iter.Item().key }
func (i *memIter) Value() ([]byte, error) { return i.iter.Item().value, nil }
func (i *memIter) Error() error           { return i.err }

// Close implements Iterator. A closed iterator is not valid.
func (i *memIter) Close() error {
	i.position = unpositioned
	return nil
}
