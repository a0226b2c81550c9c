package jepsen

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/historypb"
)

// shippedWatch is one call of the Go client's Watch. It stays open while the workload's requests resume each other. So
// the client has to resume the watch after faults, and the checkers see each event that the client loses or repeats.
type shippedWatch struct {
	rest      goclient.WatchOptions  // the options of a request that continues this watch
	responses chan *pb.WatchResponse // closed when the watch has ended
	cancel    context.CancelFunc
}

// runWatch executes a WatchRequest. It continues the open watch if possible, and otherwise replaces that watch.
func (s *shippedCaller) runWatch(ctx context.Context, req *historypb.WatchRequest) (*historypb.WatchResponse, error) {
	options := goclient.WatchOptions{
		Span: spanOf(req.Key, req.RangeEnd), From: req.StartRevision,
		PrevKV: req.PrevKv, NoPut: req.NoPut, NoDelete: req.NoDelete, Progress: req.ProgressNotify,
	}
	if s.watch == nil || s.watch.rest != options {
		s.closeWatch()
		watching, cancel := context.WithCancel(ctx)
		s.watch = &shippedWatch{responses: make(chan *pb.WatchResponse), cancel: cancel}
		go s.forward(watching, options, s.watch.responses)
	}
	log := linearizability.NewWatchRecorder(req.StartRevision)
	if req.StartRevision > 0 { // the client does not report the creation of such a watch
		log.Created(s.pool.recorder.clock(), req.StartRevision-1)
	}
	err := s.pool.recordWatch(ctx, s.watch.responses, func() {} /* requestProgress */, req, log)
	options.From = log.Next()
	s.watch.rest = options
	resp := log.Response()
	if err != nil || resp.Broken || resp.Compacted > 0 {
		s.closeWatch()
	}
	return resp, err
}

// forward runs a watch, and translates its updates into the responses of etcd's protocol.
func (s *shippedCaller) forward(ctx context.Context, o goclient.WatchOptions, out chan<- *pb.WatchResponse) {
	defer close(out)
	created := o.From > 0
	for u, err := range s.kv.Watch(ctx, o) {
		r := &pb.WatchResponse{Header: &pb.ResponseHeader{Revision: u.Revision}, Created: !created}
		created = true
		var compacted *goclient.Compacted
		switch {
		case ctx.Err() != nil:
			return
		case errors.As(err, &compacted):
			r.Canceled, r.CompactRevision = true, compacted.Revision
		case err != nil && o.End != "" && o.End <= o.Start: // a node rejects an empty span
			r.Created, r.Canceled, r.CancelReason = true, true, err.Error()
		case err != nil:
			s.pool.cluster.RecordViolation("watches of the Go client survive faults", "watch %+v: %v", o, err)
			return
		}
		for _, e := range u.Events {
			event := &mvccpb.Event{Kv: wireKeyValue(e.KeyValue)}
			if e.Deleted {
				event.Type = mvccpb.Event_DELETE
			}
			if e.Prev != nil {
				event.PrevKv = wireKeyValue(*e.Prev)
			}
			r.Events = append(r.Events, event)
		}
		out <- r
	}
}

// closeWatch ends the open watch, if there is one, and waits for its end.
func (s *shippedCaller) closeWatch() {
	if s.watch != nil {
		s.watch.cancel()
		for range s.watch.responses {
		}
	}
	s.watch = nil
}
