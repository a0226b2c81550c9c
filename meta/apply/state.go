package apply

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/desc"
)

// The initial state of a range counts as the result of log entries up to InitialIndex, in InitialTerm. These entries do
// not exist. So Raft cannot catch up an empty replica by replaying the log, and must send it a snapshot, which includes
// the initial state.
const (
	InitialIndex = 10
	InitialTerm  = 5
)

// Bootstrap writes the replicated state of a new range. The caller adds the unreplicated part (raft log, replica id) to
// the same batch.
func Bootstrap(w engine.Writer, d *metapb.RangeDescriptor) error {
	return BootstrapAt(w, d, eval.FirstCounters(), 0 /* grants */)
}

// BootstrapAt is Bootstrap for a range with existing data and leases, which the caller writes. c and grants must cover
// their revisions and grant numbers.
func BootstrapAt(w engine.Writer, d *metapb.RangeDescriptor, c eval.Counters, grants int64) error {
	if err := desc.Validate(d); err != nil {
		return fmt.Errorf("initial descriptor of the range: %w", err)
	}
	r := Replica{id: base.RangeID(d.RangeId), desc: d, counters: c, lastGrant: grants}
	r.applied = position{InitialIndex, InitialTerm}
	return r.writeChanged(w, &Replica{})
}

// LoadDescriptor reads the descriptor of a range's replica. It returns nil if the store has no initialized replica.
func LoadDescriptor(r engine.Reader, id base.RangeID) (*metapb.RangeDescriptor, error) {
	raw, err := r.Get(keys.RangeDescriptor(id))
	if errors.Is(err, engine.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	d, err := desc.Decode(raw)
	if err != nil {
		return nil, corruptState(keys.RangeDescriptor(id), err)
	}
	if base.RangeID(d.RangeId) != id {
		return nil, corruptState(keys.RangeDescriptor(id),
			fmt.Errorf("the descriptor belongs to %s", base.RangeID(d.RangeId)))
	}
	return d, nil
}

// Load reads the state of a range's replica. It returns nil if the store has no initialized replica.
func Load(r engine.Reader, id base.RangeID) (*Replica, error) {
	d, err := LoadDescriptor(r, id)
	if d == nil || err != nil {
		return nil, err
	}
	rep := &Replica{id: id, desc: d}
	raw, err := r.Get(keys.RangeApplied(id))
	if err != nil {
		return nil, corruptIfMissing(keys.RangeApplied(id), err)
	}
	rep.applied, err = decodePosition(raw)
	if err != nil {
		return nil, corruptState(keys.RangeApplied(id), err)
	}
	if raw, err = r.Get(keys.RangeCounters(id)); err != nil {
		return nil, corruptIfMissing(keys.RangeCounters(id), err)
	}
	if err := rep.counters.Unmarshal(raw); err != nil {
		return nil, corruptState(keys.RangeCounters(id), err)
	}
	grants, err := readNumber(r, keys.RangeLeaseGrants(id)) // absent in a range that has never granted a lease
	if err != nil {
		return nil, err
	}
	rep.lastGrant = int64(grants)
	rep.bulk, err = loadBulk(r, d)
	if err != nil {
		return nil, err
	}
	rep.intents, err = loadIntents(r, id)
	if err != nil {
		return nil, err
	}
	rep.records, err = loadMessage[kvpb.TxnRecords](r, keys.RangeTxnRecords(id))
	if err != nil {
		return nil, err
	}
	return rep, nil
}

// writeChanged writes the parts of the state that differ from before.
func (r *Replica) writeChanged(w engine.Writer, before *Replica) error {
	if r.desc != before.desc {
		raw, err := desc.Encode(r.desc)
		if err != nil {
			return err
		}
		if err := w.Set(keys.RangeDescriptor(r.id), raw); err != nil {
			return err
		}
	}
	if r.counters != before.counters {
		if err := w.Set(keys.RangeCounters(r.id), r.counters.Marshal()); err != nil {
			return err
		}
	}
	if r.bulk != before.bulk {
		if err := r.writeBulk(w); err != nil {
			return err
		}
	}
	if !slices.Equal(r.intents, before.intents) {
		if err := storeMessage(w, keys.RangeTxnIntent(r.id), packIntents(r.intents)); err != nil {
			return err
		}
	}
	if r.records != before.records {
		if err := storeMessage(w, keys.RangeTxnRecords(r.id), r.records); err != nil {
			return err
		}
	}
	if r.lastGrant != before.lastGrant {
		if err := w.Set(keys.RangeLeaseGrants(r.id), numberBytes(uint64(r.lastGrant))); err != nil {
			return err
		}
	}
	if r.applied != before.applied {
		return w.Set(keys.RangeApplied(r.id), encodePosition(r.applied))
	}
	return nil
}

// packIntents returns the stored form of a range's intents: a copy of the first, which contains the others.
func packIntents(all eval.Intents) *kvpb.TxnIntent {
	switch len(all) {
	case 0:
		return nil
	case 1:
		return all[0]
	}
	first := proto.CloneOf(all[0])
	first.Others = all[1:]
	return first
}

func loadIntents(r engine.Reader, id base.RangeID) (eval.Intents, error) {
	first, err := loadMessage[kvpb.TxnIntent](r, keys.RangeTxnIntent(id))
	if first == nil {
		return nil, err
	}
	all := append(eval.Intents{first}, first.Others...)
	first.Others = nil
	return all, nil
}

// loadMessage reads an optional part of the state. It returns nil if the key is missing.
func loadMessage[T any, M interface {
	*T
	proto.Message
}](r engine.Reader, key []byte) (M, error) {
	raw, err := r.Get(key)
	if errors.Is(err, engine.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	m := M(new(T))
	if err := proto.Unmarshal(raw, m); err != nil {
		return nil, corruptState(key, err)
	}
	return m, nil
}

// storeMessage writes an optional part of the state, or deletes it if m is a nil pointer.
func storeMessage(w engine.Writer, key []byte, m proto.Message) error {
	if !m.ProtoReflect().IsValid() {
		return w.Delete(key)
	}
	return setMessage(w, key, m)
}

func encodePosition(p position) []byte {
	b := binary.BigEndian.AppendUint64(make([]byte, 0, 16), p.index)
	return binary.BigEndian.AppendUint64(b, p.term)
}

func decodePosition(b []byte) (position, error) {
	if len(b) != 16 {
		return position{}, fmt.Errorf("invalid index and term of %d bytes", len(b))
	}
	p := position{binary.BigEndian.Uint64(b), binary.BigEndian.Uint64(b[8:])}
	if p.index < InitialIndex || p.term < InitialTerm {
		return position{}, fmt.Errorf("index %d, term %d is before the start of the log", p.index, p.term)
	}
	return p, nil
}

// corruptIfMissing converts a missing part of the state to a corruption error, because all parts are written together.
func corruptIfMissing(key []byte, err error) error {
	if errors.Is(err, engine.ErrNotFound) {
		return corruptState(key, err)
	}
	return err
}

func corruptState(key []byte, cause error) error {
	return &base.Corruption{Where: keys.Pretty(key), Cause: cause}
}
