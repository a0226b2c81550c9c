package eval

import (
	"bytes"
	"encoding/binary"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/keys"
)

// write is the execution of a writing command. Its view shows the state before the command until the first write, and
// then includes the command's own writes.
type write struct {
	view
	applier  *Applier
	env      *Env
	revision base.Revision // revision of all writes of the command
	nextSub  uint32        // the next Record.Sub: the number of puts and deletions so far

	deletedBytes int  // sum of deleteCost over the versions deleted so far
	prevBytes    int  // size of the previous values in the response
	respondNow   bool // the response does not wait for a bulk deletion to finish

	ordered *orderedFinder // only set while deleting the keys of a lease that has many keys
}

func (p *Applier) begin(env *Env) *write {
	p.finder.setBulk(env.Bulk)
	env.Deferred, env.EventsOmitted, env.ResponseTooLarge = nil, false, false
	p.meter.commandBytes = 0
	w := &write{
		view: view{
			finder:    &p.finder,
			keyspace:  env.Keyspace,
			current:   env.Counters.Revision,
			compacted: env.Counters.Compacted,
		},
		applier:  p,
		env:      env,
		revision: env.NextRevision(),
	}
	if env.Keyspace >= base.KeyspaceDefault { // Cairn's own records must not depend on what clients do
		w.meter = &p.meter
	}
	return w
}

// end advances the range's revision if the command wrote anything.
func (w *write) end() {
	w.env.Counters.Revision = w.current
	if m := &w.applier.meter; !w.env.ResponseTooLarge {
		m.batchBytes += m.commandBytes
	}
}

// set writes a version. prefix is the prefix of its engine key.
func (w *write) set(prefix []byte, rec *Record) error {
	rec.Mod, rec.Sub = w.revision, w.nextSub
	p := w.applier
	p.key = binary.BigEndian.AppendUint64(append(p.key[:0], prefix...), ^uint64(w.revision))
	p.val = AppendRecord(p.val[:0], rec)
	if err := p.batch.Set(p.key, p.val); err != nil {
		return err
	}
	w.current = w.revision
	switch {
	case w.ordered != nil:
		p.latest.drop(prefix)
	case rec.Tombstone:
		p.latest.put(prefix, cachedVersion{})
	default:
		p.latest.put(prefix, cachedVersion{Create: rec.Create, Version: rec.Version, Lease: rec.Lease})
	}
	return w.finder.recordWrite(prefix)
}

// emitEvent appends an event for a write, if events are requested. prev is the previous version, whose value the caller
// must have copied if env.WantPrev is set.
func (w *write) emitEvent(key []byte, rec, prev *Record, existed bool) {
	if w.env.Events == nil {
		return
	}
	ev := Event{Key: key, Record: *rec}
	if existed && w.env.WantPrev {
		if w.meter != nil && !w.applier.meter.chargeEvent(prev.Value) {
			w.env.EventsOmitted = true
			return
		}
		before := *prev
		ev.Prev = &before
	}
	*w.env.Events = append(*w.env.Events, ev)
}

// wantsPrev reports whether events include the previous version.
func (w *write) wantsPrev() bool { return w.env.Events != nil && w.env.WantPrev }

// finalEvents keeps only the last event of each key in a revision, because only that version is stored. The kept event
// inherits Prev from the key's first event. As in etcd, a put that creates a key has no Prev.
func finalEvents(events []Event) []Event {
	if len(events) < 2 {
		return events
	}
	lastIndex := make(map[string]int, len(events))
	hasDuplicates := false
	for i := range events {
		ev := &events[i]
		if before, ok := lastIndex[string(ev.Key)]; ok {
			ev.Prev = nil
			if ev.Record.Version != 1 {
				ev.Prev = events[before].Prev
			}
			events[before].Record.Mod, hasDuplicates = 0, true
		}
		lastIndex[string(ev.Key)] = i
	}
	if !hasDuplicates {
		return events
	}
	return slices.DeleteFunc(events, func(ev Event) bool { return ev.Record.Mod == 0 })
}

// put writes a new version of a key. It fails with ErrGRPCKeyNotFound if the request sets ignore_value or ignore_lease
// and the key does not exist. The caller must have checked the lease.
func (w *write) put(req *pb.PutRequest, respond bool) (*pb.PutResponse, error) {
	prev, existed, err := w.findPrevious(req, respond)
	if err != nil {
		return nil, err
	}
	if needsPrevious(req) && !existed {
		return nil, rpctypes.ErrGRPCKeyNotFound
	}
	rec := Record{Create: w.revision, Version: prev.Version + 1, Lease: req.GetLease(), Value: req.GetValue()}
	if existed {
		rec.Create = prev.Create
	}
	if req.GetIgnoreValue() {
		rec.Value = bytes.Clone(prev.Value)
	}
	if req.GetIgnoreLease() {
		rec.Lease = prev.Lease
	}
	if existed && (respond && req.GetPrevKv() || w.wantsPrev()) {
		prev.Value = bytes.Clone(prev.Value)
	}
	var prevKV *mvccpb.KeyValue
	if respond && req.GetPrevKv() && existed && w.chargeResponse(req.GetKey(), prev.Value) {
		prevKV = prev.KeyValue(req.GetKey())
	}
	n := len(w.finder.key) - keys.RevisionLen // findPrevious has left the engine key in the finder
	if err := w.set(w.finder.key[:n], &rec); err != nil {
		return nil, err
	}
	w.nextSub++
	if err := w.updateLeaseIndex(req.GetKey(), prev.Lease, rec.Lease); err != nil {
		return nil, err
	}
	w.emitEvent(req.GetKey(), &rec, &prev, existed)
	if !respond {
		return nil, nil
	}
	out := &struct {
		resp   pb.PutResponse
		header pb.ResponseHeader
	}{}
	out.header.Revision = int64(w.current)
	out.resp.Header, out.resp.PrevKv = &out.header, prevKV
	return &out.resp, nil
}

// findPrevious returns the version that a put replaces, without its value if nothing needs it. It leaves the put's
// engine key in the finder.
func (w *write) findPrevious(req *pb.PutRequest, respond bool) (Record, bool, error) {
	f := w.finder
	f.key = keys.Data(f.key[:0], w.keyspace, req.GetKey(), newest)
	prefix := f.key[:len(f.key)-keys.RevisionLen]
	if !req.GetIgnoreValue() && !(respond && req.GetPrevKv()) && !w.wantsPrev() {
		if h, ok := w.applier.latest.get(prefix); ok {
			return Record{Create: h.Create, Version: h.Version, Lease: h.Lease}, h.Version != 0, nil
		}
	}
	rec, existed, err := f.findLive(w.keyspace, req.GetKey(), newest)
	switch {
	case err != nil:
		return Record{}, false, err
	case !existed:
		rec = Record{} // a key that is created again starts at version 1
	}
	return rec, existed, nil
}

// deleteRange writes a tombstone for each existing key of the request's span.
func (w *write) deleteRange(req *pb.DeleteRangeRequest, respond bool) (*pb.DeleteRangeResponse, error) {
	resp := &pb.DeleteRangeResponse{}
	wantPrevKV := respond && req.GetPrevKv()
	w.respondNow = w.respondNow || req.GetPrevKv()
	var err error
	if len(req.GetRangeEnd()) == 0 {
		err = w.deletePoint(req.GetKey(), wantPrevKV, resp)
	} else {
		err = w.deleteSpan(req, wantPrevKV, resp)
	}
	if resp.Deleted > 0 {
		w.nextSub++
	}
	if err != nil || !respond {
		return nil, err
	}
	resp.Header = &pb.ResponseHeader{Revision: int64(w.current)}
	return resp, nil
}

// checkPrevKVSize refuses a span deletion whose previous values do not fit into a response.
func (w *write) checkPrevKVSize(req *pb.DeleteRangeRequest) error {
	if w.env.DeleteBytes == 0 || !req.GetPrevKv() || len(req.GetRangeEnd()) == 0 {
		return nil
	}
	s, err := w.scan(req.GetKey(), req.GetRangeEnd(), newest)
	if err != nil {
		return err
	}
	for w.prevBytes <= deletePrevBytes && s.next() {
		w.prevBytes += deleteCost(s.key, s.value)
	}
	if err = s.close(); err == nil && w.prevBytes > deletePrevBytes {
		err = rpctypes.ErrGRPCRequestTooLarge
	}
	return err
}

// deleteBudgetSpent reports whether the rest of a deletion has to be deferred.
func (w *write) deleteBudgetSpent() bool {
	return w.env.DeleteBytes > 0 && w.deletedBytes >= w.env.DeleteBytes
}

func (w *write) deletePoint(key []byte, wantPrevKV bool, resp *pb.DeleteRangeResponse) error {
	prev, existed, err := w.finder.findLive(w.keyspace, key, newest)
	if err != nil || !existed {
		return err
	}
	if wantPrevKV || w.wantsPrev() {
		prev.Value = bytes.Clone(prev.Value)
	}
	if wantPrevKV && w.chargeResponse(key, prev.Value) {
		resp.PrevKvs = []*mvccpb.KeyValue{prev.KeyValue(key)}
	}
	resp.Deleted = 1
	return w.writeTombstone(key, w.finder.key[:len(w.finder.key)-keys.RevisionLen], &prev)
}

// writeTombstone deletes an existing key. prefix is the prefix of its engine key. prev must have the key's lease, and
// also its value if events need it.
func (w *write) writeTombstone(key, prefix []byte, prev *Record) error {
	tombstone := Record{Tombstone: true}
	if err := w.set(prefix, &tombstone); err != nil {
		return err
	}
	w.emitEvent(key, &tombstone, prev, true /* existed */)
	if w.ordered != nil {
		return nil // the whole index of the lease is deleted at the end
	}
	return w.updateLeaseIndex(key, prev.Lease, 0 /* newLease */)
}

// deleteSpan deletes the keys of a span. Keys beyond the limit Env.DeleteBytes become a bulk deletion, and count in
// resp.Deleted only if w.respondNow is set. The scan does not see the tombstones written meanwhile.
func (w *write) deleteSpan(req *pb.DeleteRangeRequest, wantPrevKV bool, resp *pb.DeleteRangeResponse) error {
	s, err := w.scan(req.GetKey(), req.GetRangeEnd(), newest)
	if err != nil {
		return err
	}
	var found kvList
	deferred := false
	for err == nil && s.next() {
		if !deferred && w.deleteBudgetSpent() {
			if err = w.deferSpan(s, req, resp.Deleted); err != nil || !w.respondNow {
				break
			}
			deferred = true
		}
		wantPrevKV = wantPrevKV && w.chargeResponse(s.key, s.value)
		switch {
		case !deferred || s.mod == w.revision: // a bulk deletion spares keys that this command has put
			w.deletedBytes += deleteCost(s.key, s.value)
			err = w.deleteScanned(s, wantPrevKV, &found)
		case wantPrevKV:
			var rec Record
			if rec, err = s.record(); err == nil {
				err = found.append(s, &rec)
			}
		}
		resp.Deleted++
	}
	if cerr := s.close(); err == nil {
		err = cerr
	}
	resp.PrevKvs = found.kvs
	return err
}

// deferSpan creates a bulk deletion for the rest of a scan.
func (w *write) deferSpan(s *scanner, req *pb.DeleteRangeRequest, deleted int64) error {
	key, err := s.userKey(nil)
	if err != nil {
		return err
	}
	w.deferRest(key, upperBound(req.GetRangeEnd()), 0 /* lease */, deleted)
	return nil
}

func (w *write) deleteScanned(s *scanner, wantPrevKV bool, found *kvList) error {
	var prev Record
	var err error
	leased := hasLease(s.value)
	if wantPrevKV || leased || w.wantsPrev() {
		if prev, err = s.record(); err != nil {
			return err
		}
	}
	if wantPrevKV {
		if err := found.append(s, &prev); err != nil { // this makes prev.Value a copy
			return err
		}
	} else if w.wantsPrev() {
		prev.Value = bytes.Clone(prev.Value)
	}
	var key []byte
	if leased || w.env.Events != nil {
		if key, err = s.userKey(nil); err != nil {
			return err
		}
	}
	return w.writeTombstone(key, s.prefix(), &prev)
}
