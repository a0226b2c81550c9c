package console

import (
	"fmt"
	"net/http"
	"time"
)

// Viewer is the caller of a stream. The page uses it to disable the actions that the caller may not take. The REST API
// checks each action independently.
type Viewer struct {
	Name       string `json:"name"`
	MayOperate bool   `json:"mayOperate"`
	MayAdmin   bool   `json:"mayAdmin"`
}

// Stream sends server-sent events until the request ends. The event "hello" has the viewer. Then each "frame" changes
// the view: first those of the history, then new ones. "time" has the node's clock, and says that the page is up to
// date. A request that does not accept events gets only the viewer.
func (c *Console) Stream(w http.ResponseWriter, r *http.Request, v Viewer) {
	setSecurityHeaders(w.Header())
	w.Header().Set("Cache-Control", "no-store")
	if r.Header.Get("Accept") != "text/event-stream" {
		w.Header().Set("Content-Type", "application/json")
		_, _ = w.Write(encode(v)) // fails only if the client is gone
		return
	}
	w.Header().Set("Content-Type", "text/event-stream")
	w.Header().Set("X-Accel-Buffering", "no") // for nginx
	done := c.trackStream()
	defer done()

	out := http.NewResponseController(w)
	// send ignores write errors, because Flush returns them.
	send := func(name string, data []byte) { _, _ = fmt.Fprintf(w, "event: %s\ndata: %s\n\n", name, data) }
	quiet := time.NewTimer(keepAlive)
	defer quiet.Stop()
	base, next := c.history.start()
	_ = out.SetWriteDeadline(time.Now().Add(writeTimeout)) // every connection of the server supports it
	send("hello", encode(v))
	if base.Time != 0 {
		send("frame", encode(base))
	}
	for {
		frames, more, ok := c.history.since(next)
		if !ok {
			return // the page is too far behind, and connects again
		}
		for _, f := range frames {
			send("frame", f.json)
		}
		next += uint64(len(frames))
		send("time", encode(c.now().UnixMilli()))
		if out.Flush() != nil {
			return
		}
		quiet.Reset(keepAlive)
		select {
		case <-more:
		case <-quiet.C:
		case <-r.Context().Done():
			return
		}
		_ = out.SetWriteDeadline(time.Now().Add(writeTimeout))
	}
}
