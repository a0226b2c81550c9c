package front

import (
	"bufio"
	"context"
	"errors"
	"io"
	"math"
	"net"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// reader parses the frames of a connection. Only its goroutine uses its fields.
type reader struct {
	c       *conn
	ctx     context.Context // of the connection
	wire    io.Reader
	decoder *hpack.Decoder
	block   headerBlock
	last    *header // of the previous call

	unacknowledged int // bytes received since the connection's last window update
	pinged         time.Time
	strikes        int // early pings
}

// violation is an error of the client that ends the connection.
type violation struct {
	code   http2.ErrCode
	reason string
}

func (v violation) Error() string { return v.reason }

var (
	errIdleStream   = violation{http2.ErrCodeProtocol, "frame on a stream that was never opened"}
	errWindow       = violation{http2.ErrCodeFlowControl, "flow control window overflows"}
	errTooManyPings = violation{http2.ErrCodeEnhanceYourCalm, "too_many_pings"} // clients recognize this text, and ping less often
)

// violationOf returns what to tell the client about an error of the reader. The reason is empty if the connection is broken.
func violationOf(err error) (code http2.ErrCode, reason string) {
	if v, ok := errors.AsType[violation](err); ok {
		return v.code, v.reason
	}
	if code, ok := errors.AsType[http2.ConnectionError](err); ok {
		return http2.ErrCode(code), "malformed frame"
	}
	if errors.Is(err, http2.ErrFrameTooLarge) {
		return http2.ErrCodeFrameSize, "frame too large"
	}
	return 0, ""
}

func newReader(ctx context.Context, c *conn, wire io.Reader) *reader {
	r := &reader{c: c, ctx: ctx, wire: wire}
	r.decoder = hpack.NewDecoder(headerTableBytes, r.onField)
	r.decoder.SetMaxStringLength(2 * c.cfg.MaxHeaderBytes)
	return r
}

// Read fills the read buffer. Before that, it lets the loop start the calls from the previous one together, and waits while the client does not read.
func (r *reader) Read(p []byte) (int, error) {
	c := r.c
	c.mu.Lock()
	c.heard = time.Now()
	if len(c.steps) > 0 {
		c.runnable.Signal()
	}
	for c.out.Len() > unsentBytes && c.state < lingering {
		c.writable.Signal()
		c.changed.Wait()
	}
	flooded := c.out.Len() > unsentBytes // the writer may have ended
	c.mu.Unlock()
	if flooded {
		return 0, net.ErrClosed
	}
	return r.wire.Read(p)
}

// run handles frames until the connection fails.
func (r *reader) run() error {
	in := bufio.NewReaderSize(r, readBytes)
	preface := make([]byte, len(http2.ClientPreface))
	if _, err := io.ReadFull(in, preface); err != nil {
		return err
	}
	if string(preface) != http2.ClientPreface {
		return violation{http2.ErrCodeProtocol, "invalid preface"}
	}
	framer := http2.NewFramer(nil, in)
	framer.SetMaxReadFrameSize(frameBytes)
	framer.SetReuseFrames()
	for first := true; ; first = false {
		h, err := framer.ReadFrameHeader()
		if err != nil {
			return err
		}
		if first && h.Type != http2.FrameSettings {
			return violation{http2.ErrCodeProtocol, "the first frame is not SETTINGS"}
		}
		f, err := framer.ReadFrameForHeader(h)
		if _, ok := err.(http2.StreamError); ok {
			return violation{http2.ErrCodeProtocol, "malformed frame"} // skipping headers would corrupt the decoder's table
		} else if err != nil {
			return err
		}
		if err := r.onFrame(f); err != nil {
			return err
		}
		if first {
			r.onPreface()
		}
	}
}

// onPreface lifts prefaceTimeout, unless the writer may have replaced it by lingerTimeout.
func (r *reader) onPreface() {
	r.c.mu.Lock()
	defer r.c.mu.Unlock()
	if r.c.state < lingering {
		_ = r.c.socket.SetReadDeadline(time.Time{}) // if the socket is closed, reading fails too
	}
}

func (r *reader) onFrame(f http2.Frame) error {
	switch f := f.(type) {
	case *http2.HeadersFrame:
		r.block = headerBlock{id: f.StreamID, endsStream: f.StreamEnded(), fields: r.block.fields[:0], malformed: f.Priority.StreamDep == f.StreamID}
		return r.onFragment(f.HeaderBlockFragment(), f.HeadersEnded())
	case *http2.ContinuationFrame:
		return r.onFragment(f.HeaderBlockFragment(), f.HeadersEnded())
	}
	c := r.c
	c.mu.Lock()
	defer c.mu.Unlock()
	switch f := f.(type) {
	case *http2.DataFrame:
		return r.onData(f)
	case *http2.WindowUpdateFrame:
		return c.onWindowUpdate(f.StreamID, int(f.Increment))
	case *http2.RSTStreamFrame:
		st, err := c.find(f.StreamID)
		if st != nil {
			st.close()
		}
		return err
	case *http2.SettingsFrame:
		return c.onSettings(f)
	case *http2.PingFrame:
		return r.onPing(f)
	case *http2.PriorityFrame:
		if f.StreamDep == f.StreamID {
			return violation{http2.ErrCodeProtocol, "a stream depends on itself"}
		}
	case *http2.PushPromiseFrame:
		return violation{http2.ErrCodeProtocol, "a client must not push"}
	}
	return nil
}

// find returns an open stream, nil for a closed one, or an error for one that was never opened. c.mu is held, here and in the rest of this file.
func (c *conn) find(id uint32) (*stream, error) {
	if id > c.lastID || id%2 == 0 {
		return nil, errIdleStream
	}
	if st := c.streams[id]; st != nil && !st.closed {
		return st, nil
	}
	return nil, nil
}

// onData returns the connection's window at once, so that a slow handler blocks no other stream.
func (r *reader) onData(f *http2.DataFrame) error {
	c, size := r.c, int(f.Length) // with padding
	if r.unacknowledged += size; r.unacknowledged >= c.cfg.WindowBytes/4 {
		_ = c.framer.WriteWindowUpdate(0, uint32(r.unacknowledged))
		c.writable.Signal()
		r.unacknowledged = 0
	}
	st, err := c.find(f.StreamID)
	switch {
	case err != nil:
		return err
	case st == nil && c.state >= draining: // after a reset, the client would not repeat a call that was ignored
	case st == nil:
		c.writeReset(f.StreamID, http2.ErrCodeStreamClosed)
	case st.ended:
		st.reset(http2.ErrCodeStreamClosed)
	case size > st.credit:
		st.reset(http2.ErrCodeFlowControl)
	default:
		st.credit -= size
		st.receive(f.Data(), f.StreamEnded())
	}
	return nil
}

func (c *conn) onWindowUpdate(id uint32, more int) error {
	if id == 0 {
		if more > math.MaxInt32-c.window {
			return errWindow
		}
		c.window += more
	} else if st, err := c.find(id); st == nil {
		return err
	} else if !st.widen(more) {
		st.reset(http2.ErrCodeFlowControl)
	}
	if c.turns.Len() > 0 {
		c.fill()
		c.writable.Signal()
	}
	return nil
}

func (c *conn) onSettings(f *http2.SettingsFrame) error {
	if f.IsAck() {
		return nil
	}
	before := c.streamWindow
	for i := range f.NumSettings() {
		s := f.Setting(i)
		if err := s.Valid(); err != nil {
			return err
		}
		switch s.ID {
		case http2.SettingInitialWindowSize:
			c.streamWindow = int(s.Val)
		case http2.SettingHeaderTableSize:
			c.encoder.SetMaxDynamicTableSize(s.Val)
		}
	}
	if c.streamWindow != before {
		for _, st := range c.streams {
			if !st.widen(c.streamWindow - before) {
				return errWindow
			}
		}
	}
	_ = c.framer.WriteSettingsAck()
	c.fill()
	c.writable.Signal()
	return nil
}

// onPing answers a ping, and enforces gRPC's limits of their rate (gRFC A8).
func (r *reader) onPing(f *http2.PingFrame) error {
	c := r.c
	if f.IsAck() {
		if f.Data == drainPing {
			c.stopAdmitting()
		}
		return nil
	}
	_ = c.framer.WritePing(true, f.Data)
	if c.direct == 0 { // grpc-go pings after most responses; the answer can travel with the next one, or with the next sweep
		c.writable.Signal()
	}
	now, interval := time.Now(), c.cfg.PingInterval
	if len(c.streams) == 0 {
		interval = idlePingInterval
	}
	if c.responded {
		r.strikes = 0
	} else if now.Sub(r.pinged) < interval {
		r.strikes++
	}
	r.pinged, c.responded = now, false
	if r.strikes > pingStrikes {
		return errTooManyPings
	}
	return nil
}
