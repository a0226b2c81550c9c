package valkey

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Avoiding a full copy after a restart
//
// A snapshot has one replication ID and an offset. A server that has loaded it lacks two things:
//
//   - A backlog. A primary that creates its backlog for its first replica also forgets its former ID.
//   - The IDs that other copies have for the same data. They differ if the primary has moved while the machines were
//     stopped one after the other.
//
// A replica gets a backlog, and accepts a new ID, when its primary lets it continue. So the agent answers one handshake
// in the place of a primary, and sends no data.

// resumeAs gives a detached server with the state i a backlog, and the replication ID id. The caller must know that the
// server's data is that of the stream id at the server's offset. A failure only costs a full copy, so resumeAs returns
// an error only if it cannot detach the server again.
func (d *driver) resumeAs(ctx context.Context, i info, id string) error {
	if err := d.handshake(ctx, i, id); err != nil {
		d.server.Log.Warn("cannot continue the replication stream, so a full copy may follow", "error", err)
	}
	return d.Detach(ctx)
}

func (d *driver) handshake(ctx context.Context, i info, id string) error {
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		return err
	}
	defer listener.Close()
	if _, err := d.local.do(ctx, "CONFIG", "SET", "primaryauth", "", "tls-replication", "no"); err != nil {
		return err
	}
	address := listener.Addr().(*net.TCPAddr)
	if _, err := d.local.do(ctx, "REPLICAOF", address.IP.String(), address.Port); err != nil {
		return err
	}
	deadline, _ := ctx.Deadline()
	if err := listener.SetDeadline(deadline); err != nil {
		return err
	}
	conn, err := listener.Accept()
	if err != nil {
		return err
	}
	defer conn.Close()
	if err := errors.Join(conn.SetDeadline(deadline), letContinue(conn, i, id)); err != nil {
		return err
	}
	return tasks.Poll(ctx, func() (bool, error) {
		now, err := d.local.info(ctx, "replication")
		return now.isStreaming(), err
	})
}

// letContinue answers a replica until it asks to continue from the position in i, and then announces the ID id.
func letContinue(conn net.Conn, i info, id string) error {
	want := "PSYNC " + i["master_replid"] + " " + strconv.FormatUint(i.offset()+1, 10)
	for r := bufio.NewReader(conn); ; {
		command, err := readCommand(r)
		if err != nil {
			return err
		}
		switch got := strings.Join(command, " "); {
		case got == want:
			_, err := conn.Write(appendReply(nil, 2 /* version */, status("CONTINUE "+id)))
			return err
		case strings.HasPrefix(got, "PSYNC"):
			return fmt.Errorf("the server has sent %s instead of %s", got, want)
		}
		if _, err := conn.Write(appendReply(nil, 2 /* version */, status("OK"))); err != nil {
			return err
		}
	}
}

// lacksOnlyID reports whether a server with the state i has exactly the data with which a leader was promoted, under an
// ID that the leader does not know. h is the server's history, and own is the leader's branch.
func (h history) lacksOnlyID(i, leader info, own branch) bool {
	at, known := h.positionOf(i)
	isExact := own.Start > 0 && own.Start == own.After.Offset // see branch.After
	id := i["master_replid"]
	return known && isExact && at == own.After && i.offset() == own.Start &&
		id != leader["master_replid"] && id != leader["master_replid2"]
}
