package events

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
)

// A record is a length and a CRC-32, both little-endian uint32, followed by the encoded event that they describe.
const headerBytes = 8

// file is a sequence of records. It is replaced when it is full or damaged.
type file struct {
	path    string
	records int
	seq     uint64 // sequence number of the last record
	damaged bool   // the file may end in a partial record, which would hide all records after it
}

// load returns the events before the first damaged record. They are valid even if it also returns an error.
func (f *file) load() (events []*clusterpb.Event, err error) {
	data, err := os.ReadFile(f.path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err == nil {
		events, err = decode(data)
	}
	f.records, f.damaged = len(events), err != nil
	if len(events) > 0 {
		f.seq = events[len(events)-1].Seq
	}
	return events, err
}

// save appends the events that the file lacks, or replaces the file with all of them.
func (f *file) save(all []*clusterpb.Event) (err error) {
	added := eventsAfter(all, f.seq)
	if len(added) == 0 {
		return nil
	}
	f.records += len(added)
	if f.damaged || f.records > 2*MaxEvents {
		f.records = len(all)
		// Without O_SYNC, a power failure after the rename could lose the whole history.
		if err = writeRecords(f.path+".new", os.O_TRUNC|os.O_SYNC, all); err == nil {
			err = os.Rename(f.path+".new", f.path)
		}
	} else {
		err = writeRecords(f.path, os.O_APPEND, added)
	}
	f.damaged = err != nil
	if !f.damaged {
		f.seq = added[len(added)-1].Seq
	}
	return err
}

func writeRecords(path string, flag int, events []*clusterpb.Event) error {
	out, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|flag, 0o600)
	if err != nil {
		return err
	}
	data, err := encode(events)
	if err == nil {
		_, err = out.Write(data)
	}
	return errors.Join(err, out.Close())
}

func encode(events []*clusterpb.Event) (data []byte, err error) {
	for _, e := range events {
		body, err := proto.Marshal(e)
		if err != nil {
			return nil, err
		}
		data = binary.LittleEndian.AppendUint32(data, uint32(len(body)))
		data = binary.LittleEndian.AppendUint32(data, crc32.ChecksumIEEE(body))
		data = append(data, body...)
	}
	return data, nil
}

// decode returns the events before the first damaged record. Sequence numbers must increase, which also rejects a tail
// of zeros.
func decode(data []byte) (events []*clusterpb.Event, err error) {
	for seq := uint64(0); len(data) > 0; {
		if len(data) < headerBytes || uint64(binary.LittleEndian.Uint32(data)) > uint64(len(data)-headerBytes) {
			return events, fmt.Errorf("record %d is incomplete", len(events))
		}
		body, e := data[headerBytes:][:binary.LittleEndian.Uint32(data)], &clusterpb.Event{}
		if crc32.ChecksumIEEE(body) != binary.LittleEndian.Uint32(data[4:]) ||
			proto.Unmarshal(body, e) != nil || e.Seq <= seq {
			return events, fmt.Errorf("record %d is damaged", len(events))
		}
		events, seq, data = append(events, e), e.Seq, data[headerBytes+len(body):]
	}
	return events, nil
}
