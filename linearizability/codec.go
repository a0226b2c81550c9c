package linearizability

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/linearizability/historypb"
)

// A history file consists of a header and one record per event, in the order of events. So it can be written during a
// run, and the history of a run that died can be read. The header is fileMagic and one byte, the version. A record is
// its length (a varint), its bytes, and their checksum (CRC-32C, four bytes, little endian). An empty record ends the
// file; without it the file is truncated.

// FileVersion is the version of history files. Files of other versions are rejected.
const FileVersion = 1

const (
	fileMagic = "cairn-history"
	// maxRecord limits the size of a record. Requests and responses are below gRPC's own limits.
	maxRecord = 128 << 20
)

// Fields of a record, in protobuf's wire format, so that new fields can be added.
const (
	// fieldInvoked is present in all records, and identifies the operation.
	fieldInvoked  protowire.Number = iota + 1
	fieldReturned                  // only in the record of a return
	fieldClient
	fieldKeyspace
	fieldFinal
	fieldKind // type of the request, see kindNumber
	fieldRequest
	fieldOutcome // Outcome plus one, so that it is never 0
	fieldResponse
	fieldError
	fieldTime // by the driver's clock, in nanoseconds
	fieldEnd  // the first unknown field number
)

// kindNumber returns the number of a request type. The numbers are part of the file format.
func kindNumber(req proto.Message) (uint64, error) {
	switch req.(type) {
	case *pb.RangeRequest:
		return 1, nil
	case *pb.PutRequest:
		return 2, nil
	case *pb.DeleteRangeRequest:
		return 3, nil
	case *pb.TxnRequest:
		return 4, nil
	case *pb.CompactionRequest:
		return 5, nil
	case *clusterpb.ListNodesRequest:
		return 6, nil
	case *clusterpb.ListRangesRequest:
		return 7, nil
	case *historypb.AskRequest:
		return 8, nil
	case *historypb.WatchRequest:
		return 9, nil
	case *pb.LeaseGrantRequest:
		return 10, nil
	case *pb.LeaseRevokeRequest:
		return 11, nil
	case *pb.LeaseKeepAliveRequest:
		return 12, nil
	case *pb.LeaseTimeToLiveRequest:
		return 13, nil
	case *pb.LeaseLeasesRequest:
		return maxKind, nil
	}
	return 0, fmt.Errorf("history: requests of type %T are not supported", req)
}

// maxKind is the highest number of a request type.
const maxKind = 14

// newMessages returns an empty request of a type, and an empty response to it.
func newMessages(kind uint64) (req, resp proto.Message, err error) {
	switch kind {
	case 1:
		return &pb.RangeRequest{}, &pb.RangeResponse{}, nil
	case 2:
		return &pb.PutRequest{}, &pb.PutResponse{}, nil
	case 3:
		return &pb.DeleteRangeRequest{}, &pb.DeleteRangeResponse{}, nil
	case 4:
		return &pb.TxnRequest{}, &pb.TxnResponse{}, nil
	case 5:
		return &pb.CompactionRequest{}, &pb.CompactionResponse{}, nil
	case 6:
		return &clusterpb.ListNodesRequest{}, &clusterpb.ListNodesResponse{}, nil
	case 7:
		return &clusterpb.ListRangesRequest{}, &clusterpb.ListRangesResponse{}, nil
	case 8:
		return &historypb.AskRequest{}, &historypb.AskResponse{}, nil
	case 9:
		return &historypb.WatchRequest{}, &historypb.WatchResponse{}, nil
	case 10:
		return &pb.LeaseGrantRequest{}, &pb.LeaseGrantResponse{}, nil
	case 11:
		return &pb.LeaseRevokeRequest{}, &pb.LeaseRevokeResponse{}, nil
	case 12:
		return &pb.LeaseKeepAliveRequest{}, &pb.LeaseKeepAliveResponse{}, nil
	case 13:
		return &pb.LeaseTimeToLiveRequest{}, &pb.LeaseTimeToLiveResponse{}, nil
	case maxKind:
		return &pb.LeaseLeasesRequest{}, &pb.LeaseLeasesResponse{}, nil
	}
	return nil, nil, fmt.Errorf("unknown kind of request: %d", kind)
}

// Writer writes a history file event by event. It is not safe for concurrent use. After an error the file still
// contains all events that were written before the error.
type Writer struct {
	out    io.Writer
	record []byte // buffer for the current record
	frame  []byte // buffer for the record with its length and checksum
}

// NewWriter writes the header of a file.
func NewWriter(to io.Writer) (*Writer, error) {
	if _, err := to.Write(append([]byte(fileMagic), FileVersion)); err != nil {
		return nil, fmt.Errorf("history: %w", err)
	}
	return &Writer{out: to}, nil
}

// Invoke writes the invocation of an operation.
func (w *Writer) Invoke(op *Op) error {
	kind, err := kindNumber(op.Request)
	if err != nil {
		return err
	}
	b := w.appendVarint(w.record[:0], fieldInvoked, uint64(op.Invoked))
	b = w.appendVarint(b, fieldClient, uint64(op.Client))
	b = w.appendVarint(b, fieldKeyspace, op.Keyspace)
	b = w.appendVarint(b, fieldKind, kind)
	b = w.appendTime(b, op.Began)
	if op.Final {
		b = w.appendVarint(b, fieldFinal, 1)
	}
	return w.finishWithMessage(b, fieldRequest, op.Request)
}

// Return writes the outcome of an operation.
func (w *Writer) Return(op *Op) error {
	b := w.appendVarint(w.record[:0], fieldInvoked, uint64(op.Invoked))
	b = w.appendVarint(b, fieldReturned, uint64(op.Returned))
	b = w.appendVarint(b, fieldOutcome, uint64(op.Outcome)+1)
	b = w.appendTime(b, op.Ended)
	if op.Err != "" {
		b = protowire.AppendTag(b, fieldError, protowire.BytesType)
		b = protowire.AppendString(b, op.Err)
	}
	if op.Response == nil {
		w.record = b
		return w.flush()
	}
	return w.finishWithMessage(b, fieldResponse, op.Response)
}

// End marks the file as complete.
func (w *Writer) End() error {
	w.record = w.record[:0]
	return w.flush()
}

func (w *Writer) appendVarint(b []byte, field protowire.Number, v uint64) []byte {
	return protowire.AppendVarint(protowire.AppendTag(b, field, protowire.VarintType), v)
}

// appendTime appends a time unless it is 0, which means that the history has no clock.
func (w *Writer) appendTime(b []byte, t time.Duration) []byte {
	if t == 0 {
		return b
	}
	return w.appendVarint(b, fieldTime, uint64(t))
}

func (w *Writer) finishWithMessage(b []byte, field protowire.Number, m proto.Message) (err error) {
	b = protowire.AppendTag(b, field, protowire.BytesType)
	b = protowire.AppendVarint(b, uint64(proto.Size(m)))
	w.record, err = (proto.MarshalOptions{UseCachedSize: true}).MarshalAppend(b, m)
	if err != nil {
		return fmt.Errorf("history: %w", err)
	}
	return w.flush()
}

func (w *Writer) flush() error {
	w.frame = binary.AppendUvarint(w.frame[:0], uint64(len(w.record)))
	w.frame = append(w.frame, w.record...)
	w.frame = binary.LittleEndian.AppendUint32(w.frame, crc32.Checksum(w.record, castagnoli()))
	if _, err := w.out.Write(w.frame); err != nil {
		return fmt.Errorf("history: %w", err)
	}
	return nil
}

func castagnoli() *crc32.Table { return crc32.MakeTable(crc32.Castagnoli) } // cached by the library

// FormatError is returned for a file of an unknown version. Version is -1 if the file is not a history at all.
type FormatError struct{ Version int }

func (e *FormatError) Error() string {
	if e.Version < 0 {
		return "not a history file"
	}
	return fmt.Sprintf("history file has version %d; this program reads version %d", e.Version, FileVersion)
}

// TruncatedError is returned for a file without an end marker. This means that the run was killed while it wrote the
// file.
type TruncatedError struct {
	Records int   // records read
	Offset  int64 // size of the readable part
}

func (e *TruncatedError) Error() string {
	return fmt.Sprintf("history truncated after record %d, at byte %d", e.Records, e.Offset)
}

// CorruptError is returned for a record with a wrong checksum or invalid content.
type CorruptError struct {
	Records int   // records read before it
	Offset  int64 // start of the record
	Cause   error
}

func (e *CorruptError) Error() string {
	return fmt.Sprintf("history damaged after record %d, at byte %d: %v", e.Records, e.Offset, e.Cause)
}
func (e *CorruptError) Unwrap() error { return e.Cause }

// ReadHistory reads a file. With a TruncatedError or CorruptError it also returns the history up to that point, in
// which pending operations are Unknown. With any other error it returns nil.
func ReadHistory(from io.Reader) (*History, error) {
	in := bufio.NewReaderSize(from, 1<<20)
	header := make([]byte, len(fileMagic)+1)
	if _, err := io.ReadFull(in, header); err != nil || string(header[:len(fileMagic)]) != fileMagic {
		return nil, &FormatError{Version: -1}
	}
	if v := header[len(fileMagic)]; v != FileVersion {
		return nil, &FormatError{Version: int(v)}
	}
	r := &reader{pending: make(map[int64]*Op), history: &History{}, offset: int64(len(header))}
	for {
		record, size, err := r.next(in)
		switch {
		case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
			return r.history, &TruncatedError{r.records, r.offset}
		case err == nil && len(record) == 0:
			return r.history, nil
		case err == nil:
			err = r.apply(record)
		}
		if err != nil {
			return r.history, &CorruptError{r.records, r.offset, err}
		}
		r.records++
		r.offset += size
	}
}

type reader struct {
	history *History
	pending map[int64]*Op // operations without a return
	records int
	offset  int64
	buffer  []byte // holds the current record
	fields  fields // the parsed fields of the current record
}

var errChecksum = errors.New("checksum mismatch")

// next reads a record. It returns io.EOF at the end of the file, and io.ErrUnexpectedEOF within a record.
func (r *reader) next(in *bufio.Reader) (record []byte, size int64, err error) {
	n, err := binary.ReadUvarint(in)
	if err != nil {
		return nil, 0, err
	}
	if n > maxRecord {
		return nil, 0, fmt.Errorf("record too large: %d bytes", n)
	}
	// Read in steps, so that a corrupt length does not cause a huge allocation.
	r.buffer = r.buffer[:0]
	for need := int(n) + crc32.Size; len(r.buffer) < need; {
		step := min(need-len(r.buffer), 1<<20)
		at := len(r.buffer)
		r.buffer = append(r.buffer, make([]byte, step)...)
		if _, err := io.ReadFull(in, r.buffer[at:]); err != nil {
			return nil, 0, io.ErrUnexpectedEOF
		}
	}
	record, sum := r.buffer[:n], r.buffer[n:]
	if crc32.Checksum(record, castagnoli()) != binary.LittleEndian.Uint32(sum) {
		return nil, 0, errChecksum
	}
	return record, int64(len(binary.AppendUvarint(nil, n))) + int64(len(r.buffer)), nil
}

// fields are the fields of a record, by number. Fields of later versions are ignored.
type fields struct {
	present [fieldEnd]bool
	number  [fieldEnd]uint64
	bytes   [fieldEnd][]byte // point into the buffer
}

func (f *fields) parse(b []byte) error {
	*f = fields{}
	for len(b) > 0 {
		num, kind, n := protowire.ConsumeTag(b)
		if n < 0 {
			return protowire.ParseError(n)
		}
		b = b[n:]
		switch {
		case num >= fieldEnd:
			n = protowire.ConsumeFieldValue(num, kind, b)
		case kind == protowire.VarintType:
			f.present[num] = true
			f.number[num], n = protowire.ConsumeVarint(b)
		case kind == protowire.BytesType:
			f.present[num] = true
			f.bytes[num], n = protowire.ConsumeBytes(b)
		default:
			return fmt.Errorf("field %d has the wrong type", num)
		}
		if n < 0 {
			return protowire.ParseError(n)
		}
		b = b[n:]
	}
	return nil
}

// apply adds an event to the history. Events are in order.
func (r *reader) apply(record []byte) error {
	f := &r.fields
	if err := f.parse(record); err != nil {
		return err
	}
	invoked := int64(f.number[fieldInvoked])
	if f.present[fieldReturned] {
		return r.applyReturn(invoked, f)
	}
	req, _, err := newMessages(f.number[fieldKind])
	if err != nil {
		return err
	}
	if invoked <= r.history.lastEvent {
		return fmt.Errorf("event %d is out of order after event %d", invoked, r.history.lastEvent)
	}
	op := &Op{
		Client: int(f.number[fieldClient]), Keyspace: f.number[fieldKeyspace], Invoked: invoked,
		Final: f.number[fieldFinal] != 0, Request: req, Began: time.Duration(f.number[fieldTime]),
	}
	if err := proto.Unmarshal(f.bytes[fieldRequest], op.Request); err != nil {
		return err
	}
	r.history.lastEvent = invoked
	r.history.Ops = append(r.history.Ops, op)
	r.pending[invoked] = op
	return nil
}

func (r *reader) applyReturn(invoked int64, f *fields) error {
	op := r.pending[invoked]
	if op == nil {
		return fmt.Errorf("operation %d returns without an invocation", invoked)
	}
	at := int64(f.number[fieldReturned])
	outcome := f.number[fieldOutcome]
	if outcome == 0 || outcome > uint64(Failed)+1 {
		return fmt.Errorf("operation %d has an unknown outcome: %d", invoked, outcome)
	}
	op.Outcome = Outcome(outcome - 1)
	if op.Outcome == Unknown {
		at = 0 // as in History.Return
		r.history.lastEvent++
	} else if at <= r.history.lastEvent {
		return fmt.Errorf("event %d is out of order after event %d", at, r.history.lastEvent)
	}
	if op.Outcome == OK {
		kind, err := kindNumber(op.Request)
		if err != nil {
			return err
		}
		_, op.Response, err = newMessages(kind)
		if err != nil {
			return err
		}
		if err := proto.Unmarshal(f.bytes[fieldResponse], op.Response); err != nil {
			return err
		}
	}
	op.Returned, op.Err, op.Ended = at, string(f.bytes[fieldError]), time.Duration(f.number[fieldTime])
	r.history.lastEvent = max(r.history.lastEvent, at)
	delete(r.pending, invoked)
	return nil
}
