package postgres

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
)

// walStream is the receiving end of physical replication. The chapter "Streaming Replication Protocol" of PostgreSQL's
// manual describes the messages.
type walStream struct {
	conn      *pgconn.PgConn
	serverEnd uint64    // the end of the server's flushed WAL, according to its latest message
	heardAt   time.Time // when that message arrived
}

// The kinds of messages, and the sizes of their fixed parts.
const (
	walMessage, walHeaderBytes       = 'w', 25
	keepaliveMessage, keepaliveBytes = 'k', 18
	feedbackMessage, feedbackBytes   = 'h', 25
	statusMessage                    = 'r'
)

// startStream sends the command START_REPLICATION with the given arguments on a replication connection.
func startStream(ctx context.Context, conn *pgconn.PgConn, arguments string) (*walStream, error) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	s := &walStream{conn: conn, heardAt: time.Now()}
	if err := s.send(&pgproto3.Query{String: "START_REPLICATION " + arguments}); err != nil {
		return nil, err
	}
	for {
		message, err := s.nextMessage(ctx)
		if _, started := message.(*pgproto3.CopyBothResponse); started || err != nil {
			return s, err
		}
	}
}

// receive returns the next piece of WAL, which is valid until the next call. It returns no WAL after a keepalive, or
// if no message has arrived for a tick. The error is io.EOF at the end of the timeline.
func (s *walStream) receive(ctx context.Context) ([]byte, error) {
	soon, cancel := context.WithTimeout(ctx, tick)
	defer cancel()
	message, err := s.nextMessage(soon)
	if pgconn.Timeout(err) {
		return nil, ctx.Err()
	}
	m, ok := message.(*pgproto3.CopyData)
	if !ok {
		return nil, err
	}
	s.heardAt = time.Now()
	switch {
	case len(m.Data) >= walHeaderBytes && m.Data[0] == walMessage:
		s.serverEnd = binary.BigEndian.Uint64(m.Data[9:]) // follows the kind, and the LSN of the first byte
		return m.Data[walHeaderBytes:], nil
	case len(m.Data) >= keepaliveBytes && m.Data[0] == keepaliveMessage:
		s.serverEnd = max(s.serverEnd, binary.BigEndian.Uint64(m.Data[1:]))
		return nil, nil
	}
	return nil, errors.New("the server has sent an unknown replication message")
}

// hasBuffered reports whether a part of the next message has already been read from the network.
func (s *walStream) hasBuffered() bool { return s.conn.Frontend().ReadBufferLen() > 0 }

// acknowledge reports the receiver's positions. If the server has been silent for a while, it asks for a keepalive.
func (s *walStream) acknowledge(flushed, replayed uint64) error {
	now := uint64(time.Since(time.Date(2000, time.January, 1, 0, 0, 0, 0, time.UTC)).Microseconds())
	data := []byte{statusMessage}
	for _, field := range []uint64{flushed /* written */, flushed, replayed, now} {
		data = binary.BigEndian.AppendUint64(data, field)
	}
	var wantsReply byte
	if time.Since(s.heardAt) > receiveTimeout/2 {
		wantsReply = 1
	}
	return s.send(&pgproto3.CopyData{Data: append(data, wantsReply)})
}

// clearFeedback lets the server vacuum the rows that an earlier user of the slot has retained by hot_standby_feedback.
func (s *walStream) clearFeedback() error {
	data := [feedbackBytes]byte{feedbackMessage}
	return s.send(&pgproto3.CopyData{Data: data[:]})
}

func (s *walStream) send(message pgproto3.FrontendMessage) error {
	s.conn.Frontend().Send(message)
	return errors.Join(s.conn.Conn().SetWriteDeadline(time.Now().Add(queryTimeout)), s.conn.Frontend().Flush())
}

func (s *walStream) nextMessage(ctx context.Context) (pgproto3.BackendMessage, error) {
	message, err := s.conn.ReceiveMessage(ctx)
	switch m := message.(type) {
	case *pgproto3.ErrorResponse:
		return nil, pgconn.ErrorResponseToPgError(m)
	case *pgproto3.CopyDone, *pgproto3.CommandComplete:
		return nil, io.EOF
	}
	return message, err
}
