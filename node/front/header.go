package front

import (
	"context"
	"encoding/base64"
	"math"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/net/http/httpguts"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

const grpcContentType = "application/grpc"

// headerBlock is the header that the reader is decoding.
type headerBlock struct {
	id            uint32
	endsStream    bool
	malformed     bool
	fields        []hpack.HeaderField // without the values of path and timeout
	path, timeout string
	encodedBytes  int
	decodedBytes  int
}

// header is what the fields of a request mean, apart from its path and timeout. It is immutable, and shared by consecutive calls with the same fields.
type header struct {
	fields      []hpack.HeaderField
	ctx         context.Context // of the connection, with the metadata
	httpStatus  int
	contentType string
	compressor  encoding.Compressor // of the request, and so of the response; nil: none
	length      int64               // of the body; negative: not declared
	hasTimeout  bool
	refusal     error // a status that ends the call
}

func (r *reader) onField(f hpack.HeaderField) {
	b := &r.block
	if b.decodedBytes += int(f.Size()); b.decodedBytes > r.c.cfg.MaxHeaderBytes {
		return
	}
	switch f.Name {
	case ":path":
		b.path, f.Value = f.Value, ""
	case "grpc-timeout":
		b.timeout, f.Value = f.Value, ""
	}
	b.fields = append(b.fields, f)
}

// onFragment decodes a part of a header block. Empty frames count too, so that a flood of them ends.
func (r *reader) onFragment(fragment []byte, last bool) error {
	if r.block.encodedBytes += frameHeaderBytes + len(fragment); r.block.encodedBytes > 2*r.c.cfg.MaxHeaderBytes {
		return violation{http2.ErrCodeEnhanceYourCalm, "header too large"}
	}
	_, err := r.decoder.Write(fragment)
	if err == nil && last {
		err = r.decoder.Close()
	}
	switch {
	case err != nil:
		return violation{http2.ErrCodeCompression, err.Error()}
	case !last:
		return nil
	case r.block.id <= r.c.lastID: // only this goroutine changes it
		return r.onTrailer()
	case r.block.id%2 == 0:
		return violation{http2.ErrCodeProtocol, "even stream ID"}
	}
	r.onHeader()
	return nil
}

// onTrailer handles a second header block of a stream. HTTP/2 permits one at the end; gRPC has no use for its fields.
func (r *reader) onTrailer() error {
	r.c.mu.Lock()
	defer r.c.mu.Unlock()
	b := &r.block
	switch st, _ := r.c.find(b.id); {
	case st == nil:
		return violation{http2.ErrCodeProtocol, "HEADERS on a closed stream"}
	case st.ended:
		st.reset(http2.ErrCodeStreamClosed)
	case !b.endsStream || b.malformed || slices.ContainsFunc(b.fields, invalidField):
		st.reset(http2.ErrCodeProtocol)
	default:
		st.receive(nil, true)
	}
	return nil
}

// onHeader starts a call.
func (r *reader) onHeader() {
	c, b := r.c, &r.block
	if r.last == nil || !slices.Equal(r.last.fields, b.fields) {
		r.last = parseHeader(r.ctx, b.fields)
	}
	var st *stream
	var refusal error
	code := http2.ErrCodeRefusedStream
	switch {
	case b.decodedBytes > c.cfg.MaxHeaderBytes:
		code = http2.ErrCodeFrameSize // as grpc-go
	case r.last == nil || b.malformed || b.path == "":
		code = http2.ErrCodeProtocol
	default:
		st = newStream(c, b.id, r.last)
		refusal = st.prepare(b.path, b.timeout)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.lastID = b.id
	switch {
	case c.state >= draining: // the GOAWAY tells the client to repeat the call elsewhere
	case st == nil, len(c.streams) >= c.cfg.MaxStreams, c.congested() && c.received > backlogBytes:
		c.writeReset(b.id, code)
	default:
		st.open(refusal, b.endsStream)
		return
	}
	if st != nil && st.cancel != nil {
		st.cancel()
	}
}

// prepare finds the method and the deadline of a call, and screens it. It returns the status of a call that must not start.
func (st *stream) prepare(path, timeout string) error {
	h, limit := st.header, time.Duration(math.MaxInt64)
	if h.refusal != nil {
		return h.refusal
	}
	if h.hasTimeout {
		var ok bool
		if limit, ok = parseTimeout(timeout); !ok {
			return status.Errorf(codes.Internal, "malformed grpc-timeout %q", timeout)
		} else if limit == 0 {
			return context.DeadlineExceeded
		}
		st.deadline = time.Now().Add(limit)
	}
	if st.method = st.c.methods[path]; st.method == nil {
		return status.Errorf(codes.Unimplemented, "unknown method %.200s", path)
	}
	if st.method.direct != nil && h.compressor == nil && limit >= directTimeout {
		st.phase = receiving
		return st.c.cfg.Screen(h.ctx, path)
	}
	st.makeContext()
	return st.c.cfg.Screen(st.ctx, path)
}

// parseHeader returns nil if HTTP/2 calls the request malformed (RFC 9113, section 8).
func parseHeader(ctx context.Context, fields []hpack.HeaderField) *header {
	h := &header{fields: slices.Clone(fields), httpStatus: http.StatusOK, length: -1}
	pseudo, md := make(map[string]string, 4), make(metadata.MD, len(fields))
	for len(fields) > 0 && fields[0].IsPseudo() {
		f := fields[0]
		if _, twice := pseudo[f.Name]; twice || !slices.Contains(pseudoFields, f.Name) || !httpguts.ValidHeaderFieldValue(f.Value) {
			return nil
		}
		pseudo[f.Name], fields = f.Value, fields[1:]
	}
	if pseudo[":method"] == "" || pseudo[":scheme"] == "" {
		return nil
	}
	for _, f := range fields {
		if invalidField(f) || !h.add(f, md) {
			return nil
		}
	}
	if authority, ok := pseudo[":authority"]; ok {
		md[":authority"] = []string{authority}
	}
	h.ctx = metadata.NewIncomingContext(ctx, md)
	if subtype, ok := strings.CutPrefix(h.contentType, grpcContentType); !ok || subtype != "" && subtype[0] != '+' && subtype[0] != ';' {
		h.httpStatus, h.refusal = http.StatusUnsupportedMediaType, status.Errorf(codes.InvalidArgument, "invalid gRPC request content-type %q", h.contentType)
	} else if pseudo[":method"] != http.MethodPost {
		h.httpStatus, h.refusal = http.StatusMethodNotAllowed, status.Errorf(codes.Internal, "invalid gRPC request method %q", pseudo[":method"])
	}
	if h.httpStatus != http.StatusOK {
		h.contentType = "text/plain"
	}
	return h
}

var pseudoFields = []string{":method", ":scheme", ":path", ":authority"}

// invalidField reports whether HTTP/2 forbids a field after the pseudo-headers.
func invalidField(f hpack.HeaderField) bool {
	switch f.Name {
	case "connection", "proxy-connection", "keep-alive", "transfer-encoding", "upgrade":
		return true
	case "te":
		return f.Value != "trailers"
	}
	return !httpguts.ValidHeaderFieldName(f.Name) || f.Name != strings.ToLower(f.Name) || !httpguts.ValidHeaderFieldValue(f.Value)
}

// add records a field, and reports whether it is well-formed.
func (h *header) add(f hpack.HeaderField, md metadata.MD) bool {
	switch f.Name {
	case "content-type":
		h.contentType = f.Value
	case "content-length":
		n, err := strconv.ParseUint(f.Value, 10, 63)
		h.length = int64(n)
		return err == nil
	case "grpc-timeout":
		h.hasTimeout = true
	case "grpc-encoding":
		if h.compressor = encoding.GetCompressor(f.Value); h.compressor == nil && f.Value != "" && f.Value != encoding.Identity {
			h.refusal = status.Errorf(codes.Unimplemented, "grpc: Decompressor is not installed for grpc-encoding %q", f.Value)
		}
	}
	if strings.HasSuffix(f.Name, binarySuffix) {
		raw, err := base64.RawStdEncoding.DecodeString(strings.TrimRight(f.Value, "="))
		if err != nil {
			h.refusal = status.Errorf(codes.Internal, "malformed binary metadata in header %q: %v", f.Name, err)
		}
		f.Value = string(raw)
	}
	if !reserved(f.Name) {
		md[f.Name] = append(md[f.Name], f.Value)
	}
	return true
}

// binarySuffix marks the metadata that travels in base64.
const binarySuffix = "-bin"

// reserved reports whether a field belongs to the protocol, and is no metadata.
func reserved(name string) bool {
	switch name {
	case "content-type", "te", "grpc-timeout", "grpc-encoding", "grpc-status", "grpc-message":
		return true
	}
	return strings.HasPrefix(name, ":")
}

// parseTimeout parses up to eight digits and a unit.
func parseTimeout(s string) (_ time.Duration, ok bool) {
	if len(s) < 2 || len(s) > 9 {
		return 0, false
	}
	n, err := strconv.ParseUint(s[:len(s)-1], 10, 32)
	at := strings.IndexByte("HMSmun", s[len(s)-1])
	if err != nil || at < 0 {
		return 0, false
	}
	unit := [...]time.Duration{time.Hour, time.Minute, time.Second, time.Millisecond, time.Microsecond, time.Nanosecond}[at]
	return min(time.Duration(n), math.MaxInt64/unit) * unit, true
}
