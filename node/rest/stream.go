package rest

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/cairndb/cairn/api/clusterpb"
)

// Content types of streams.
const (
	eventStream = "text/event-stream"
	octetStream = "application/octet-stream"
)

// downloads lists the streams that carry a file, with the field that holds its parts. All other streams become
// server-sent events.
var downloads = map[string]protoreflect.Name{
	pb.Maintenance_Snapshot_FullMethodName:        "blob",
	clusterpb.Recovery_Snapshot_FullMethodName:    "chunk",
	clusterpb.Recovery_SaveCluster_FullMethodName: "chunk",
}

// stream answers with a server stream. It waits for the first message, so that a refusal gets its HTTP status.
func (e *endpoint) stream(ctx context.Context, w http.ResponseWriter, req proto.Message) error {
	stream, err := e.conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, e.FullMethod())
	if err != nil {
		return err
	}
	_, _ = stream.SendMsg(req), stream.CloseSend() // RecvMsg returns their errors
	resp := newMessage(e.RPC.Output())
	if err = stream.RecvMsg(resp); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if part := e.RPC.Output().Fields().ByName(downloads[e.FullMethod()]); part != nil {
		w.Header().Set("Content-Type", octetStream)
		for err == nil {
			if err = flush(w, resp.ProtoReflect().Get(part).Bytes()); err == nil {
				err = stream.RecvMsg(resp)
			}
		}
		if !errors.Is(err, io.EOF) {
			// Break the connection, so that the client does not mistake a part for the whole file.
			panic(http.ErrAbortHandler)
		}
		return nil
	}
	startEvents(w)
	for err == nil {
		routes, _ := resp.(*clusterpb.WatchRoutesResponse) // the other streams have no ids
		if err = e.sendEvent(w, routes.GetCursor(), resp); err == nil {
			err = stream.RecvMsg(resp)
		}
	}
	endEvents(w, err)
	return nil
}

// followEvents streams the responses of ListEvents as server-sent events: the first at once, and another whenever there
// are new events or the set of unreachable nodes changes. The id of each server-sent event encodes its position, so a
// client can reconnect to any node with Last-Event-ID and continue from there.
func (e *endpoint) followEvents(
	ctx context.Context, w http.ResponseWriter, req *clusterpb.ListEventsRequest, lastID string,
) error {
	if lastID != "" {
		var last clusterpb.ListEventsRequest
		raw, err := base64.RawURLEncoding.DecodeString(lastID)
		if err != nil || proto.Unmarshal(raw, &last) != nil {
			return Error(codes.InvalidArgument, "invalid Last-Event-ID",
				"send the id of the last event received, or none")
		}
		req.After = last.After
	}
	resp := &clusterpb.ListEventsResponse{}
	err := e.call(ctx, req, resp)
	if err != nil {
		return err
	}
	startEvents(w)
	tick := time.NewTicker(eventsInterval)
	defer tick.Stop()
	for changed := true; err == nil; {
		if changed {
			id, _ := proto.Marshal(&clusterpb.ListEventsRequest{After: resp.Next}) // cannot fail for numbers
			if e.sendEvent(w, base64.RawURLEncoding.EncodeToString(id), resp) != nil {
				return nil
			}
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return nil
		}
		unreachable := resp.Unreachable
		req.After, req.Limit = resp.Next, 0 // the client's limit applies only to the first response
		err = e.call(ctx, req, resp)
		changed = len(resp.Events) > 0 || !slices.Equal(resp.Unreachable, unreachable)
	}
	endEvents(w, err)
	return nil
}

func startEvents(w http.ResponseWriter) {
	w.Header().Set("Content-Type", eventStream)
	w.Header().Set("X-Accel-Buffering", "no") // for nginx
}

func (e *endpoint) sendEvent(w http.ResponseWriter, id string, m proto.Message) error {
	data, err := e.encodeEvent(m)
	if err != nil {
		return err
	}
	if id != "" {
		id = "id: " + id + "\n"
	}
	return flush(w, fmt.Appendf(nil, "%sdata: %s\n\n", id, data))
}

// encodeEvent encodes a message. A large one waits for its turn, because JSON is slow, and many streams may have the
// same large message at once.
func (e *endpoint) encodeEvent(m proto.Message) ([]byte, error) {
	if proto.Size(m) >= largeEventBytes {
		e.encoders <- struct{}{}
		defer func() { <-e.encoders }()
	}
	return encode(m)
}

// endEvents sends the last event. It is not named "error", which browsers use for a lost connection.
func endEvents(w http.ResponseWriter, err error) {
	name, data := "end", []byte("{}")
	if !errors.Is(err, io.EOF) {
		name, data = "failure", encodeError(err)
	}
	_ = flush(w, fmt.Appendf(nil, "event: %s\ndata: %s\n\n", name, data)) // fails if the client is gone
}

func flush(w http.ResponseWriter, b []byte) error {
	c := http.NewResponseController(w)
	if err := c.SetWriteDeadline(time.Now().Add(writeTimeout)); err != nil {
		return err
	}
	if _, err := w.Write(b); err != nil {
		return err
	}
	return c.Flush()
}
