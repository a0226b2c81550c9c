package session

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// walStream is the receiving end of physical replication. It reads only the positions, and discards the WAL. The
// chapter "Streaming Replication Protocol" of PostgreSQL's manual describes the messages.
type walStream struct {
	conn      *pgconn.PgConn
	serverEnd uint64 // the end of the server's flushed WAL, according to its latest message
}

// The kinds of messages, and the layout of a walMessage.
const (
	walMessage, statusMessage       = 'w', 'r'
	serverEndOffset, walHeaderBytes = 9, 25
)

// startStream starts to stream on a replication connection, at an LSN that the server has flushed.
func startStream(ctx context.Context, conn *pgconn.PgConn, lsn uint64) (*walStream, error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	s := &walStream{conn: conn, serverEnd: lsn}
	if err := s.send(&pgproto3.Query{String: "START_REPLICATION " + wal.FormatLSN(lsn)}); err != nil {
		return nil, err
	}
	for {
		message, err := s.nextMessage(ctx)
		if _, started := message.(*pgproto3.CopyBothResponse); started || err != nil {
			return s, err
		}
	}
}

// receive waits for the next message, for at most a tick, and updates serverEnd.
func (s *walStream) receive(ctx context.Context) error {
	soon, cancel := context.WithTimeout(ctx, tasks.Tick)
	defer cancel()
	message, err := s.nextMessage(soon)
	if pgconn.Timeout(err) {
		return ctx.Err()
	}
	if m, ok := message.(*pgproto3.CopyData); ok && len(m.Data) >= walHeaderBytes && m.Data[0] == walMessage {
		s.serverEnd = binary.BigEndian.Uint64(m.Data[serverEndOffset:])
	}
	return err
}

// acknowledge reports serverEnd as written, flushed and replayed.
func (s *walStream) acknowledge() error {
	now := uint64(time.Since(time.Date(2000, time.January, 1, 0, 0, 0, 0, time.UTC)).Microseconds())
	data := []byte{statusMessage}
	for _, field := range []uint64{s.serverEnd, s.serverEnd, s.serverEnd, now} {
		data = binary.BigEndian.AppendUint64(data, field)
	}
	return s.send(&pgproto3.CopyData{Data: append(data, 0 /* wants no reply */)})
}

func (s *walStream) send(message pgproto3.FrontendMessage) error {
	s.conn.Frontend().Send(message)
	return errors.Join(s.conn.Conn().SetWriteDeadline(time.Now().Add(QueryTimeout)), s.conn.Frontend().Flush())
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
