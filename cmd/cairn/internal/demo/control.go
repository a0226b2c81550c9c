package demo

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"time"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// request is a command such as cairn demo kill, which the running demo executes.
type request struct {
	Command string
	Node    string // for kill; empty: the node that leads the most shards
	ForGood bool
	Zone    string
}

// reply is a piece of the command's output. The last reply has IsLast, and the error if the command has failed.
type reply struct {
	Text, Error string
	IsLast      bool
}

// control is the Unix socket on which a demo receives requests.
type control struct{ net.Listener }

// controlLink returns the path of a symbolic link to the socket of the user's latest demo.
func controlLink() string {
	return filepath.Join(os.TempDir(), fmt.Sprintf("cairn-demo-%d.sock", os.Getuid()))
}

// listenForControl creates a socket in a directory, and makes it that of the latest demo.
func listenForControl(dir string) (control, error) {
	socket, link := filepath.Join(dir, "control"), filepath.Join(dir, "link")
	l, err := net.Listen("unix", socket)
	if err != nil {
		return control{}, err
	}
	err = errors.Join(os.Chmod(socket, 0o600), os.Symlink(socket, link), os.Rename(link, controlLink()))
	if err != nil {
		return control{}, errors.Join(err, l.Close())
	}
	return control{l}, nil
}

// serve executes one request at a time until ctx ends. It then removes the link, unless a later demo has replaced it.
func (c control) serve(ctx context.Context, execute func(context.Context, request, io.Writer) error) {
	context.AfterFunc(ctx, func() { _ = c.Close() }) // ends the loop
	for {
		conn, err := c.Accept()
		if err != nil {
			break
		}
		answer(ctx, conn, execute)
	}
	if target, _ := os.Readlink(controlLink()); target == c.Addr().String() {
		_ = os.Remove(controlLink()) // a link without a socket does no harm
	}
}

func answer(ctx context.Context, conn net.Conn, execute func(context.Context, request, io.Writer) error) {
	ctx, cancel := context.WithTimeout(ctx, cli.ChangeTimeout)
	defer cancel()
	context.AfterFunc(ctx, func() { _ = conn.SetReadDeadline(time.Now()) })
	defer conn.Close()
	var req request
	if json.NewDecoder(conn).Decode(&req) != nil {
		return
	}
	go func() {
		_, _ = io.Copy(io.Discard, conn) // returns when the user interrupts the command
		cancel()
	}()
	out, last := replyWriter{json.NewEncoder(conn)}, reply{IsLast: true}
	if err := execute(ctx, req, out); err != nil {
		last.Error = err.Error()
	}
	_ = out.replies.Encode(last) // the command may have been interrupted
}

type replyWriter struct{ replies *json.Encoder }

func (w replyWriter) Write(text []byte) (int, error) {
	return len(text), w.replies.Encode(reply{Text: string(text)})
}

// send lets the user's latest demo execute a request, and copies the output.
func send(ctx context.Context, req request, out io.Writer) error {
	conn, err := new(net.Dialer).DialContext(ctx, "unix", controlLink())
	if err != nil {
		return errors.New("no demo with a database is running on this machine: start one with make demo")
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	if err := json.NewEncoder(conn).Encode(req); err != nil {
		return err
	}
	for replies := json.NewDecoder(conn); ; {
		var r reply
		switch err := replies.Decode(&r); {
		case ctx.Err() != nil:
			return ctx.Err()
		case err != nil:
			return fmt.Errorf("the demo has ended before it answered: %w", err)
		case r.Error != "":
			return errors.New(r.Error)
		case r.IsLast:
			return nil
		}
		if _, err := io.WriteString(out, r.Text); err != nil {
			return err
		}
	}
}
