package watches

import (
	"fmt"

	"google.golang.org/protobuf/encoding/protowire"
)

// Field numbers of etcd's messages WatchResponse, Event and KeyValue.
const (
	responseCreated      = 3
	responseCanceled     = 4
	responseCancelReason = 6
	responseEvents       = 11
	eventKeyValue        = 2
	keyValueModRevision  = 3
	keyValueValue        = 5
)

// response is a WatchResponse whose events are counted, but not decoded.
type response struct {
	created               bool
	events                int
	firstEvent, lastEvent []byte
}

// parseResponse returns an error if the message is malformed, or cancels a watch.
func parseResponse(message []byte) (resp response, err error) {
	for rest := message; len(rest) > 0; {
		number, value, size := nextField(rest)
		if size < 0 {
			return resp, protowire.ParseError(size)
		}
		rest = rest[size:]
		switch number {
		case responseCreated:
			resp.created = true
		case responseCanceled:
			return resp, fmt.Errorf("the watch was canceled: %s", findField(message, responseCancelReason))
		case responseEvents:
			if resp.events == 0 {
				resp.firstEvent = value
			}
			resp.lastEvent = value
			resp.events++
		}
	}
	return resp, nil
}

func (r response) firstValue() []byte {
	return findField(findField(r.firstEvent, eventKeyValue), keyValueValue)
}

func (r response) lastRevision() uint64 {
	revision, _ := protowire.ConsumeVarint(findField(findField(r.lastEvent, eventKeyValue), keyValueModRevision))
	return revision
}

// findField returns the value of a field, or nil if the message lacks it.
func findField(message []byte, wanted protowire.Number) []byte {
	for {
		number, value, size := nextField(message)
		if size < 0 || number == wanted {
			return value
		}
		message = message[size:]
	}
}

// nextField returns the first field of a message, and the size of its encoding, which is negative after an error.
// A numeric value is returned in its encoded form.
func nextField(message []byte) (number protowire.Number, value []byte, size int) {
	_, _, size = protowire.ConsumeField(message)
	if size < 0 {
		return 0, nil, size
	}
	number, wireType, tagSize := protowire.ConsumeTag(message)
	value = message[tagSize:size]
	if wireType == protowire.BytesType {
		value, _ = protowire.ConsumeBytes(value)
	}
	return number, value, size
}
