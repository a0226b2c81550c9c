package watches

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"
)

const (
	streamID = 1
	// The flow-control window is so large, and is extended so early, that it never blocks the server.
	windowBytes       = 1 << 30
	windowUpdateBytes = 64 << 20
	// prefixBytes is the size of the prefix of a gRPC message: a compression flag, and a length of four bytes.
	prefixBytes = 5
)

// stream is a Watch stream on a separate connection. It speaks HTTP/2 directly, because the clients of etcd and gRPC
// would take much of the CPU that they share with the servers. It is not safe for concurrent use.
type stream struct {
	conn           net.Conn
	framer         *http2.Framer
	unread         bytes.Buffer // payload of DATA frames
	unacknowledged uint32       // bytes received since the last window update
}

// openStream opens a stream that is closed when ctx ends.
func openStream(ctx context.Context, endpoint string) (*stream, error) {
	conn, err := net.Dial("tcp", endpoint)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { _ = conn.Close() })
	s := &stream{conn: conn, framer: http2.NewFramer(conn, bufio.NewReaderSize(conn, 256<<10))}
	s.framer.SetReuseFrames()

	var headers bytes.Buffer
	encoder := hpack.NewEncoder(&headers)
	for _, header := range []hpack.HeaderField{
		{Name: ":method", Value: "POST"},
		{Name: ":scheme", Value: "http"},
		{Name: ":path", Value: pb.Watch_Watch_FullMethodName},
		{Name: ":authority", Value: endpoint},
		{Name: "content-type", Value: "application/grpc"},
		{Name: "te", Value: "trailers"},
	} {
		_ = encoder.WriteField(header) // writing to a buffer cannot fail
	}
	request := http2.HeadersFrameParam{StreamID: streamID, BlockFragment: headers.Bytes(), EndHeaders: true}
	_, err = io.WriteString(conn, http2.ClientPreface)
	return s, errors.Join(
		err,
		s.framer.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: windowBytes}),
		s.framer.WriteWindowUpdate(0, windowBytes),
		s.framer.WriteHeaders(request),
	)
}

// createWatches creates n equal watches. It awaits each confirmation, so it never exceeds the server's window.
func (s *stream) createWatches(n int, watch *pb.WatchCreateRequest) error {
	request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: watch}}
	message, err := proto.MarshalOptions{}.MarshalAppend(make([]byte, prefixBytes), request)
	if err := errors.Join(err, s.conn.SetReadDeadline(time.Now().Add(time.Minute))); err != nil {
		return err
	}
	binary.BigEndian.PutUint32(message[1:], uint32(len(message)-prefixBytes))
	for range n {
		if err := s.framer.WriteData(streamID, false, message); err != nil {
			return err
		}
		if resp, err := s.next(); err != nil || !resp.created {
			return cmp.Or(err, errors.New("the server did not confirm a new watch"))
		}
	}
	return s.conn.SetReadDeadline(time.Time{})
}

// next returns the next response, which is valid until the following call.
func (s *stream) next() (response, error) {
	prefix, err := s.read(prefixBytes)
	if err != nil {
		return response{}, err
	}
	message, err := s.read(int(binary.BigEndian.Uint32(prefix[1:])))
	if err != nil {
		return response{}, err
	}
	return parseResponse(message)
}

func (s *stream) read(n int) ([]byte, error) {
	for s.unread.Len() < n {
		if err := s.readFrame(); err != nil {
			return nil, err
		}
	}
	return s.unread.Next(n), nil
}

func (s *stream) readFrame() error {
	frame, err := s.framer.ReadFrame()
	switch frame := frame.(type) {
	case *http2.DataFrame:
		s.unread.Write(frame.Data())
		s.unacknowledged += frame.Length
		if n := s.unacknowledged; n >= windowUpdateBytes {
			s.unacknowledged = 0
			return errors.Join(s.framer.WriteWindowUpdate(0, n), s.framer.WriteWindowUpdate(streamID, n))
		}
	case *http2.SettingsFrame:
		if !frame.IsAck() {
			return s.framer.WriteSettingsAck()
		}
	case *http2.PingFrame:
		return s.framer.WritePing(true, frame.Data)
	case *http2.HeadersFrame:
		if frame.StreamEnded() {
			return errors.New("the server ended the stream")
		}
	case *http2.RSTStreamFrame:
		return fmt.Errorf("the server reset the stream: %s", frame.ErrCode)
	case *http2.GoAwayFrame:
		return fmt.Errorf("the server ended the connection: %s", frame.ErrCode)
	}
	return err
}
