package server

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/cairndb/cairn/internal/memory"
)

// This file charges the bodies of HTTP requests. Until a body is read here, TCP keeps most of it at the client.

// streamBody is the body of a request that carries a stream of messages. Such a body may never end, so it cannot be
// read in advance. Instead, each message must be small enough to need no charge.
type streamBody struct {
	io.ReadCloser
	pending int // the bytes that were read since the previous message
}

// failedReader is the error of reading a body. It also stands in for that body, so that the handler reports the error.
type failedReader struct{ err error }

var errLargeStreamMessage = fmt.Errorf("a message of a stream may have at most %d bytes", httpStreamMessageBytes)

// Read implements io.Reader.
func (b *streamBody) Read(p []byte) (int, error) {
	if b.pending >= httpStreamMessageBytes {
		return 0, errLargeStreamMessage
	}
	n, err := b.ReadCloser.Read(p[:min(len(p), httpStreamMessageBytes-b.pending)])
	b.pending += n
	return n, err
}

// Read implements io.Reader.
func (f failedReader) Read([]byte) (int, error) { return 0, f.err }

// Error implements error.
func (f failedReader) Error() string { return f.err.Error() }

// chargeBody waits for room, and replaces the body of a request by a copy in memory. It leaves small bodies and streams
// unread. The caller releases in.
func chargeBody(w http.ResponseWriter, r *http.Request, in *incoming, cfg *Config) error {
	switch {
	case r.URL.Path == "/v3/watch" || r.URL.Path == "/v3/lease/keepalive":
		r.Body = &streamBody{ReadCloser: r.Body}
		return nil
	case in.budget == nil || 0 <= r.ContentLength && r.ContentLength <= memory.SmallRequestBytes:
		return nil
	}
	abort := func() { _ = http.NewResponseController(w).SetReadDeadline(time.Now()) } // fails if the client has gone
	body, err := receiveBody(r, in, bodyBytes(cfg.MaxRequestBytes), abort)
	if failed, ok := err.(failedReader); ok {
		r.Body = io.NopCloser(failed)
		return nil
	}
	if err != nil {
		return err
	}
	r.Body = io.NopCloser(bytes.NewReader(body))
	if in.room == nil {
		return nil
	}
	return runBody(r.Context(), r.URL.Path, body, in, cfg)
}

// receiveBody reads a body as soon as there is room for it. If reading fails, the error is a failedReader.
func receiveBody(r *http.Request, in *incoming, maxBytes int, abort func()) ([]byte, error) {
	var body bytes.Buffer
	size := int(min(r.ContentLength, int64(maxBytes)))
	if size < 0 { // the client has not declared it, so read as much as gRPC would accept unasked
		switch _, err := io.CopyN(&body, r.Body, memory.RequestWindowBytes); {
		case err == nil:
			size = maxBytes
		case err != io.EOF:
			return nil, failedReader{err}
		case body.Len() <= memory.SmallRequestBytes:
			return body.Bytes(), nil
		default:
			size = body.Len()
		}
	}
	if err := in.admit(r.Context(), size); err != nil {
		return nil, err
	}
	body.Grow(max(0, int(min(r.ContentLength, int64(size)))) + bytes.MinRead)
	err := in.receive(func() error {
		if _, err := body.ReadFrom(r.Body); err != nil {
			return failedReader{err}
		}
		return nil
	}, abort)
	return body.Bytes(), err
}

// runBody returns when a body that was received may be decoded. As with gRPC, only the requests of the KV service keep
// their room, because the others may wait for a long time.
func runBody(ctx context.Context, path string, body []byte, in *incoming, cfg *Config) error {
	if err := in.run(ctx, httpRequestCopies*len(body)); err != nil {
		return err
	}
	if !strings.HasPrefix(path, "/v3/kv/") {
		in.release()
		return nil
	}
	return in.chargeParts(bytes.Count(body, []byte("{")), cfg.MaxTxnOps) // base64 has no braces
}
