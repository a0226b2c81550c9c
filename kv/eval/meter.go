package eval

import (
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Meter limits the memory of a response while it is built.
type Meter interface {
	// Charge adds bytes to the response, or removes them if bytes is negative. An error ends the read.
	Charge(bytes int) error
}

// batchMeter limits the keys and values that the commands of one Applier return. A committed command can neither wait
// nor fail, so it only loses its response. Replicas therefore need not agree on the limit.
type batchMeter struct {
	limit        int // 0: none
	batchBytes   int // in the responses of earlier commands
	commandBytes int // in the response of the current command
	eventBytes   int // in the previous values of events
}

// LimitResponses limits the total size of the responses, and separately that of the previous values in events. One
// response may take half of the limit, like that of a read. See Env.ResponseTooLarge and Env.EventsOmitted for what
// happens above the limit.
func (p *Applier) LimitResponses(bytes int) { p.meter.limit = bytes }

// ReadBytes returns the sum of PairBytes over the pairs that a range request or a transaction has read.
func ReadBytes(resp proto.Message) (bytes int) {
	switch resp := resp.(type) {
	case *pb.RangeResponse:
		for _, kv := range resp.GetKvs() {
			bytes += PairBytes(kv)
		}
	case *pb.TxnResponse:
		for _, op := range resp.GetResponses() {
			bytes += ReadBytes(op.GetResponseRange()) + ReadBytes(op.GetResponseTxn())
		}
	}
	return bytes
}

// Charge implements Meter.
func (m *batchMeter) Charge(bytes int) error {
	m.commandBytes += bytes
	if m.limit > 0 && m.commandBytes > max(smallResponseBytes, min(m.limit/2, m.limit-m.batchBytes)) {
		return ErrResponseTooLarge
	}
	return nil
}

func (v *view) charge(bytes int) error {
	if v.meter == nil {
		return nil
	}
	return v.meter.Charge(bytes)
}

// chargeResponse charges a previous version to the response, and reports whether the response is still wanted.
func (w *write) chargeResponse(key, value []byte) bool {
	if w.charge(len(key)+len(value)+pairOverhead) != nil {
		w.env.ResponseTooLarge = true
	}
	return !w.env.ResponseTooLarge
}

// chargeEvent counts the previous value of an event, and reports whether the event may be kept. An event takes about
// eventCopies times its size while it is encoded.
func (m *batchMeter) chargeEvent(value []byte) bool {
	const eventCopies = 2
	m.eventBytes += eventCopies * len(value)
	return m.limit == 0 || m.eventBytes <= m.limit
}
