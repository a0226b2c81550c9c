package watch

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/watchhub"
)

// queued empties the sink, without reporting that to the stream, and returns the size of its responses.
func (s *sink) queued() (bytes int) {
	for len(s.got) > 0 {
		bytes += (<-s.got).Bytes
	}
	return bytes
}

func TestQueuesOfAllStreamsAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const streams, eventBytes, events = 200, 1 << 20, 3
		w := start(t)
		stalled := make(map[Stream]*sink)
		for range streams {
			stream, to := w.open(t, 0)
			stalled[stream] = to
		}
		healthy, to := w.open(t, 0)
		w.OnEvents(position(1))
		synctest.Wait()
		for range events {
			w.OnEvents(applied(w.fakeRange.write(strings.Repeat("k", eventBytes))))
		}
		time.Sleep(stallTimeout / 2)
		total := 0
		for _, to := range stalled {
			total += to.queued()
			if len(to.ended) > 0 {
				t.Fatalf("a stream was ended after %s", stallTimeout/2)
			}
		}
		if limit := watchhub.WatchQueuedBytes + 2*eventBytes; total > limit {
			t.Errorf("%d MiB are queued, want at most %d", total>>20, limit>>20)
		}

		var received []base.Revision
		for tick := 0; len(received) < events; tick++ {
			if tick > 60 {
				t.Fatalf("after a minute, the stream that reads has only the revisions %v", received)
			}
			time.Sleep(time.Second)
			for stream, to := range stalled {
				if len(to.ended) > 0 {
					stream.Close()
					delete(stalled, stream)
				}
			}
			for len(to.got) > 0 {
				o := <-to.got
				healthy.Sent(o.Bytes)
				for _, e := range o.Events {
					received = append(received, e.Revision)
				}
			}
		}
		if want := []base.Revision{1, 2, 3}; !slices.Equal(received, want) || len(to.ended) > 0 {
			t.Errorf("the stream that reads got %v, and ended %d times; want %v, and no end",
				received, len(to.ended), want)
		}
	})
}
