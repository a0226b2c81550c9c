package snapfile

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"io"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
)

// Visitor receives the contents of a file, in order. Nil functions are skipped. An error aborts the reading. Arguments
// are only valid during the call.
type Visitor struct {
	Beginning   func(*kvpb.Beginning) error
	Records     func(*kvpb.Records) error
	Keyspace    func(*kvpb.Keyspace) error
	Version     func(*Version, *eval.Record) error
	Leases      func(*kvpb.Leases) error
	KeyspaceEnd func(*kvpb.KeyspaceEnd) error
	Ending      func(*kvpb.Ending) error
}

// Summary describes a file that was read completely.
type Summary struct {
	Bytes  int64
	SHA256 [sha256.Size]byte // the file's final hash
}

// Read reads and verifies a whole file. r must have no data after the file. It returns a *CorruptError for a corrupt
// file, and a *FormatError for a file of another format. The visitor receives everything that precedes a corruption,
// so a caller that acts on the contents should verify the file in a first pass.
func Read(r io.Reader, v *Visitor) (Summary, error) {
	f := &reader{input: r, sum: sha256.New(), visitor: v}
	if err := f.readMagic(); err != nil {
		return Summary{}, err
	}
	for f.lastKind != Ending {
		if err := f.readBlock(); err != nil {
			return Summary{}, err
		}
	}
	return f.readTrailer()
}

// reader is the state of Read.
type reader struct {
	input   io.Reader
	visitor *Visitor
	sum     hash.Hash
	offset  int64
	buf     []byte

	lastKind  Kind
	keyspace  *kvpb.Keyspace
	names     map[string]bool
	current   kvpb.KeyspaceEnd // totals of the current keyspace
	total     kvpb.Ending
	order     orderChecker
	lastLease uint64 // ID of the previous lease; IDs must ascend
}

// readBytes reads n bytes, which are valid until the next call.
func (f *reader) readBytes(n int) ([]byte, error) {
	if cap(f.buf) < n {
		f.buf = make([]byte, n)
	}
	b := f.buf[:n]
	got, err := io.ReadFull(f.input, b)
	f.offset += int64(got)
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return nil, &CorruptError{f.offset, "unexpected end of file"}
	}
	return b, err
}

// readMagic checks that the file is a snapshot.
func (f *reader) readMagic() error {
	b, err := f.readBytes(len(magic))
	var short *CorruptError
	switch {
	case errors.As(err, &short) && short.At == 0:
		return &FormatError{"the file is empty"}
	case err != nil && !errors.As(err, &short):
		return err
	case err == nil && bytes.Equal(b, []byte(magic)):
		_, _ = f.sum.Write(b)
		return nil
	}
	if bytes.HasPrefix(b, []byte(ageMagic)) {
		return ErrEncrypted
	}
	if rest, err := f.readBytes(4); err == nil && binary.LittleEndian.Uint32(rest) == boltMagic {
		return ErrEtcd
	}
	return &FormatError{"unknown file format"}
}

// ageMagic starts a file that age has encrypted.
const ageMagic = "age-encryption"

// boltMagic is at byte 16 of an etcd snapshot.
const boltMagic = 0xED0CDAED

// readBlock reads a block.
func (f *reader) readBlock() error {
	at := f.offset
	h, err := f.readBytes(headerLen)
	if err != nil {
		return err
	}
	_, _ = f.sum.Write(h)
	k, n, want := Kind(h[0]), binary.BigEndian.Uint32(h[1:]), binary.BigEndian.Uint64(h[5:])
	if n > archiveBlockBytes {
		return &CorruptError{at, fmt.Sprintf("block of %d bytes exceeds the maximum size", n)}
	}
	payload, err := f.readBytes(int(n))
	if err != nil {
		return err
	}
	_, _ = f.sum.Write(payload)
	if checksum(at, k, payload) != want {
		return &CorruptError{at, "block checksum mismatch"}
	}
	if !mayFollow(k, f.lastKind) {
		return &CorruptError{at, fmt.Sprintf("unexpected block of type %s", k)}
	}
	f.lastKind = k
	return f.dispatch(at, k, payload)
}

// mayFollow reports whether a block of kind k may follow one of kind last. last is 0 at the start.
func mayFollow(k, last Kind) bool {
	switch k {
	case Beginning:
		return last == 0
	case Records:
		return last == Beginning || last == Records
	case Keyspace, Ending:
		return last == Beginning || last == Records || last == KeyspaceEnd
	case Leases:
		return last == Keyspace || last == Leases
	case Versions, KeyspaceEnd:
		return last == Keyspace || last == Leases || last == Versions
	}
	return false
}

// dispatch checks a block against the previous ones and passes it to the visitor.
func (f *reader) dispatch(at int64, k Kind, payload []byte) error {
	switch k {
	case Beginning:
		return decodeBlock(at, payload, &kvpb.Beginning{}, nil, f.visitor.Beginning)
	case Records:
		return decodeBlock(at, payload, &kvpb.Records{}, nil, f.visitor.Records)
	case Keyspace:
		return decodeBlock(at, payload, &kvpb.Keyspace{}, f.beginKeyspace, f.visitor.Keyspace)
	case Versions:
		return f.visitVersions(at, payload)
	case Leases:
		return decodeBlock(at, payload, &kvpb.Leases{}, f.checkLeases, f.visitor.Leases)
	case KeyspaceEnd:
		return decodeBlock(at, payload, &kvpb.KeyspaceEnd{}, f.endKeyspace, f.visitor.KeyspaceEnd)
	}
	return decodeBlock(at, payload, &kvpb.Ending{}, func(e *kvpb.Ending) string {
		if e.Keyspaces != f.total.Keyspaces || e.Versions != f.total.Versions || e.Leases != f.total.Leases {
			return "wrong number of keyspaces, versions or leases"
		}
		return ""
	}, f.visitor.Ending)
}

// decodeBlock decodes the message of a block, checks it, and passes it to visit. check returns a description of the
// problem, or "". Both functions may be nil.
func decodeBlock[M proto.Message](at int64, payload []byte, m M, check func(M) string, visit func(M) error) error {
	if err := proto.Unmarshal(payload, m); err != nil {
		return &CorruptError{at, err.Error()}
	}
	if check != nil {
		if why := check(m); why != "" {
			return &CorruptError{at, why}
		}
	}
	if visit == nil {
		return nil
	}
	return visit(m)
}

// beginKeyspace, endKeyspace and checkLeases are checks for decodeBlock. Each describes the problem, or returns "".
func (f *reader) beginKeyspace(k *kvpb.Keyspace) string {
	if f.names == nil {
		f.names = make(map[string]bool)
	}
	if k.Name == "" || f.names[k.Name] || k.Revision < 1 {
		return fmt.Sprintf("invalid keyspace %q at revision %d", k.Name, k.Revision)
	}
	f.names[k.Name] = true
	f.keyspace, f.current, f.order, f.lastLease = k, kvpb.KeyspaceEnd{}, orderChecker{}, 0
	return ""
}

func (f *reader) endKeyspace(e *kvpb.KeyspaceEnd) string {
	switch {
	case e.Versions != f.current.Versions || e.Leases != f.current.Leases:
		return fmt.Sprintf("keyspace %s: wrong number of versions or leases", f.keyspace.Name)
	case e.Compacted < -1 || e.Compacted > f.keyspace.Revision:
		return fmt.Sprintf("keyspace %s: invalid compaction revision %d", f.keyspace.Name, e.Compacted)
	}
	f.total.Keyspaces++
	f.total.Versions += e.Versions
	f.total.Leases += e.Leases
	return ""
}

func (f *reader) checkLeases(l *kvpb.Leases) string {
	for _, rec := range l.Leases {
		if uint64(rec.GetId()) <= f.lastLease || rec.GetTtl() < 1 {
			return fmt.Sprintf("invalid or misplaced lease %x with a TTL of %d s", rec.GetId(), rec.GetTtl())
		}
		f.lastLease = uint64(rec.GetId())
		f.current.Leases++
	}
	return ""
}

func (f *reader) visitVersions(at int64, payload []byte) error {
	err := EachVersion(payload, func(v *Version) error {
		if !f.order.accept(v) || int64(v.Revision) > f.keyspace.Revision {
			return &CorruptError{at, fmt.Sprintf("misplaced version %d of key %q", v.Revision, v.Key)}
		}
		f.current.Versions++
		if f.visitor.Version == nil {
			return nil
		}
		rec, err := eval.DecodeRecord(v.Revision, v.Record)
		if err != nil {
			return err
		}
		return f.visitor.Version(v, &rec)
	})
	if errors.Is(err, errVersions) {
		return &CorruptError{at, err.Error()}
	}
	return err
}

// readTrailer reads and checks the padding and the final hash.
func (f *reader) readTrailer() (Summary, error) {
	at := f.offset
	zeros, err := f.readBytes(int(padding(at)))
	if err != nil {
		return Summary{}, err
	}
	_, _ = f.sum.Write(zeros)
	if bytes.Count(zeros, []byte{0}) != len(zeros) {
		return Summary{}, &CorruptError{at, "padding is not zero"}
	}
	at = f.offset
	sum, err := f.readBytes(sha256.Size)
	if err != nil {
		return Summary{}, err
	}
	s := Summary{Bytes: f.offset, SHA256: [sha256.Size]byte(sum)}
	if !bytes.Equal(f.sum.Sum(nil), sum) {
		return Summary{}, &CorruptError{at, "file checksum mismatch"}
	}
	if _, err := io.ReadFull(f.input, f.buf[:1]); !errors.Is(err, io.EOF) {
		if err != nil {
			return Summary{}, err
		}
		return Summary{}, &CorruptError{f.offset, "data after the end of the snapshot"}
	}
	return s, nil
}
