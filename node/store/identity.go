package store

import (
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/liveness"
)

// FormatVersion is the version of a store's layout on disk. A store with a later version is rejected.
const FormatVersion = 2

// ReadIdentity returns the stored identity, or nil if there is none.
func ReadIdentity(r engine.Reader) (*metapb.StoreIdentity, error) {
	id := &metapb.StoreIdentity{}
	if known, err := getProto(r, keys.StoreIdentity(), id); err != nil || !known {
		return nil, err
	}
	return id, nil
}

// OpenIdentity reads the store's identity, and records this process start in its lineage (meta/liveness). A new store
// gets a UUID. The process must send no messages until OpenIdentity has made these writes durable and returned. It
// fails if the store is known to have been restored from an old copy.
func OpenIdentity(eng engine.Engine) (*metapb.StoreIdentity, *metapb.Lineage, error) {
	id := &metapb.StoreIdentity{}
	known, err := getProto(eng, keys.StoreIdentity(), id)
	if err != nil {
		return nil, nil, err
	}
	if known && id.Format > FormatVersion {
		return nil, nil, fmt.Errorf("%w (it has format %d, and this binary reads formats up to %d)",
			engine.ErrNewerFormat, id.Format, FormatVersion)
	}
	if reason, err := eng.Get(keys.StoreOutdated()); err == nil {
		return nil, nil, &OutdatedError{string(reason)}
	} else if !errors.Is(err, engine.ErrNotFound) {
		return nil, nil, err
	}
	b := eng.NewBatch()
	defer b.Close()
	if !known {
		id.StoreUuid = make([]byte, 16)
		rand.Read(id.StoreUuid) // never fails: crypto/rand
		id.Format = FormatVersion
		if err := setProto(b, keys.StoreIdentity(), id); err != nil {
			return nil, nil, err
		}
	}
	l, err := RecordStart(eng, b, RandomID())
	if err != nil {
		return nil, nil, err
	}
	return id, l, commitSync(b)
}

// RandomID returns a random number other than 0, to identify a cluster or a process start.
func RandomID() uint64 {
	var b [8]byte
	rand.Read(b[:]) // never fails: crypto/rand
	return max(1, binary.BigEndian.Uint64(b[:]))
}

// RecordStart increments the incarnation, and adds this process start to the store's lineage. id must be random and not
// 0.
func RecordStart(r engine.Reader, w engine.Writer, id uint64) (*metapb.Lineage, error) {
	l := &metapb.Lineage{}
	if _, err := getProto(r, keys.StoreLineage(), l); err != nil {
		return nil, err
	}
	l = liveness.AddStart(l, id)
	if err := w.Set(keys.StoreIncarnation(), appendUint64(nil, l.Count)); err != nil {
		return nil, err
	}
	return l, setProto(w, keys.StoreLineage(), l)
}

// OutdatedError reports that the store is known to be an old copy.
type OutdatedError struct{ Reason string }

func (e *OutdatedError) Error() string { return e.Reason }

// MarkOutdated records that a peer has recognized the store as an old copy. Later calls of OpenIdentity fail with
// reason, so the store stays unusable even while that peer is down.
func MarkOutdated(eng engine.Engine, reason string) error {
	b := eng.NewBatch()
	defer b.Close()
	if err := b.Set(keys.StoreOutdated(), []byte(reason)); err != nil {
		return err
	}
	return commitSync(b)
}

// Adopt assigns a new store to a cluster and stores the known records of its nodes.
func Adopt(eng engine.Engine, id *metapb.StoreIdentity, book *metapb.AddressBook) error {
	b := eng.NewBatch()
	defer b.Close()
	if err := setProto(b, keys.StoreIdentity(), id); err != nil {
		return err
	}
	if err := setProto(b, keys.StoreAddressBook(), book); err != nil {
		return err
	}
	return commitSync(b)
}

// WriteIdentity durably replaces the identity of the store.
func WriteIdentity(eng engine.Engine, id *metapb.StoreIdentity) error {
	b := eng.NewBatch()
	defer b.Close()
	if err := setProto(b, keys.StoreIdentity(), id); err != nil {
		return err
	}
	return commitSync(b)
}

// ReadAddressBook returns the stored node records.
func ReadAddressBook(r engine.Reader) (*metapb.AddressBook, error) {
	book := &metapb.AddressBook{}
	_, err := getProto(r, keys.StoreAddressBook(), book)
	return book, err
}

// WriteAddressBook stores node records. It does not sync, because an older address book is still useful.
func WriteAddressBook(eng engine.Engine, book *metapb.AddressBook) error {
	b := eng.NewBatch()
	defer b.Close()
	if err := setProto(b, keys.StoreAddressBook(), book); err != nil {
		return err
	}
	return b.CommitNoSync()
}

// ReadConsent returns the request of the node that this node has accepted as the founder of its cluster, or nil.
func ReadConsent(r engine.Reader) (*clusterpb.ConsentRequest, error) {
	c := &clusterpb.ConsentRequest{}
	if known, err := getProto(r, keys.StoreConsent(), c); err != nil || !known {
		return nil, err
	}
	return c, nil
}

// WriteConsent durably stores this node's consent to the founding of a cluster. The node must not send its consent
// until WriteConsent has returned.
func WriteConsent(eng engine.Engine, c *clusterpb.ConsentRequest) error {
	b := eng.NewBatch()
	defer b.Close()
	if err := setProto(b, keys.StoreConsent(), c); err != nil {
		return err
	}
	return commitSync(b)
}

func setProto(w engine.Writer, key []byte, m proto.Message) error {
	raw, err := proto.Marshal(m)
	if err != nil {
		return err
	}
	return w.Set(key, raw)
}

func commitSync(b engine.Batch) error {
	wait, err := b.CommitSync()
	if err != nil {
		b.Close()
		return err
	}
	return wait()
}
