package server

import (
	"bytes"
	"context"
	"io"
	"net/http"
	"strings"

	"github.com/coder/websocket"
)

// bearer is the subprotocol by which browsers, which cannot set headers, send a token: "Bearer, TOKEN".
const bearer = "Bearer"

// overWebSocket serves the gateway's streams, such as /v3/watch and /v3/lease/keepalive, over WebSocket in the form of
// etcd's proxy (github.com/tmc/grpc-websocket-proxy). A client's message is one JSON request. Each response is a text
// message: {"result": …}, or {"error": …} before the connection is closed. Requests that do not upgrade the connection
// go to next.
//
// Unlike etcd, it rejects pages of other origins, as websocket.Accept does by default. refuseCrossOrigin does not
// cover this case, because the upgrade is a GET request.
func overWebSocket(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !strings.EqualFold(r.Header.Get("Upgrade"), "websocket") {
			next.ServeHTTP(w, r)
			return
		}
		conn, err := websocket.Accept(w, r, &websocket.AcceptOptions{Subprotocols: []string{bearer}})
		if err != nil {
			return // Accept has answered
		}
		conn.SetReadLimit(httpStreamMessageBytes)
		ctx, cancel := context.WithCancel(r.Context())
		requests, in := io.Pipe()
		received := make(chan struct{})
		go func() {
			defer close(received)
			defer cancel() // the client is gone and reads nothing more
			_ = in.CloseWithError(copyMessages(ctx, in, conn))
		}()
		out := &messageWriter{ctx: ctx, conn: conn, header: http.Header{}}
		body := &messageReader{PipeReader: requests, reject: func(err error) {
			_ = conn.Close(websocket.StatusInvalidFramePayloadData, closeReason(err))
			_ = in.Close() // the gateway reads no more: copyMessages would block
		}}
		next.ServeHTTP(out, streamRequest(ctx, r, body))
		out.end()
		_ = in.Close()
		_ = conn.Close(websocket.StatusNormalClosure, "")
		cancel()
		<-received
	})
}

// streamRequest returns the request that opens the gateway's stream. As in etcd, its method is always POST.
func streamRequest(ctx context.Context, r *http.Request, body io.ReadCloser) *http.Request {
	req := r.Clone(ctx)
	req.Method, req.Body, req.ContentLength = http.MethodPost, body, -1
	if _, token, ok := strings.Cut(r.Header.Get("Sec-WebSocket-Protocol"), bearer+","); ok {
		req.Header.Set("Authorization", bearer+" "+strings.TrimSpace(token))
	}
	return req
}

// messageReader is a request body made of the client's messages.
type messageReader struct {
	*io.PipeReader
	reject func(error) // closes the connection
}

// Reject implements rejecter.
func (r *messageReader) Reject(err error) { r.reject(err) }

// closeReason returns an error as the reason of a close frame, which has room for 123 bytes of UTF-8.
func closeReason(err error) string {
	reason := strings.ToValidUTF8(err.Error(), "?")
	return strings.ToValidUTF8(reason[:min(len(reason), 123)], "")
}

// copyMessages writes the client's messages to w, a line each, until the connection ends.
func copyMessages(ctx context.Context, w io.Writer, conn *websocket.Conn) error {
	for {
		_, message, err := conn.Read(ctx)
		if err != nil {
			return io.EOF
		}
		if _, err := w.Write(append(message, '\n')); err != nil {
			return err
		}
	}
}

// messageWriter sends each line of a response as a message.
type messageWriter struct {
	ctx    context.Context
	conn   *websocket.Conn
	header http.Header // of the response, which a message cannot carry
	line   []byte
}

// Header implements http.ResponseWriter.
func (w *messageWriter) Header() http.Header { return w.header }

// WriteHeader implements http.ResponseWriter. It sends nothing: the body of an error describes it.
func (w *messageWriter) WriteHeader(int) {}

// Flush implements http.Flusher, which the gateway needs: whole lines are sent as they are written.
func (w *messageWriter) Flush() {}

// Write implements http.ResponseWriter.
func (w *messageWriter) Write(b []byte) (int, error) {
	n := len(b)
	for {
		part, rest, whole := bytes.Cut(b, []byte("\n"))
		w.line = append(w.line, part...)
		if !whole {
			return n, nil
		}
		if err := w.send(); err != nil {
			return 0, err
		}
		b = rest
	}
}

func (w *messageWriter) send() error {
	if len(w.line) == 0 {
		return nil
	}
	defer func() { w.line = w.line[:0] }()
	return w.conn.Write(w.ctx, websocket.MessageText, w.line)
}

// end sends what is left: the body of an error does not end with a newline.
func (w *messageWriter) end() { _ = w.send() }
