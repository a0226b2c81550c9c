package logqueue

import (
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// pipe accepts no write until open is closed.
type pipe struct {
	open chan struct{}
	out  strings.Builder
}

func (p *pipe) Write(b []byte) (int, error) {
	<-p.open
	return p.out.Write(b)
}

func TestBlockedLogKeepsTheLatestLines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &pipe{open: make(chan struct{})}
		h := New(slog.NewTextHandler(p, nil))
		log := slog.New(h).With("node", 1)
		log.Info("first")
		synctest.Wait()
		for i := range maxRecords + 7 {
			log.Info("line", "i", i)
		}
		start := time.Now()
		h.Flush()
		h.Flush()
		if got := time.Since(start); got != flushTimeout || h.Dropped() != 7 {
			t.Errorf("got %s for two flushes and %d dropped lines, want %s and 7", got, h.Dropped(), flushTimeout)
		}
		close(p.open)
		synctest.Wait()
		log.Info("last")
		h.Close()
		log.Info("too late")
		synctest.Wait()
		lines := strings.Split(strings.TrimSpace(p.out.String()), "\n")
		for i, want := range map[int]string{
			0: "msg=first node=1", 1: `too slow" lines=7`, 2: "i=7",
			len(lines) - 2: fmt.Sprint("i=", maxRecords+6), len(lines) - 1: "msg=last node=1",
		} {
			if !strings.HasSuffix(lines[i], want) {
				t.Errorf("line %d: got %q, want the suffix %q", i, lines[i], want)
			}
		}
	})
}

func TestValuesAreLoggedAsTheyWere(t *testing.T) {
	for want, handler := range map[string]func(*pipe) slog.Handler{
		`g.ids="[1 2]" key="a"`:          func(p *pipe) slog.Handler { return slog.NewTextHandler(p, nil) },
		`"g":{"ids":[1,2]},"key":"YQ=="`: func(p *pipe) slog.Handler { return slog.NewJSONHandler(p, nil) },
	} {
		p := &pipe{open: make(chan struct{})}
		h := New(handler(p))
		ids, key := []int{1, 2}, []byte("a")
		slog.New(h).Info("blocks the writer")
		slog.New(h).Info("values", slog.Group("g", "ids", ids), "key", key)
		ids[0], key[0] = 9, 'z'
		close(p.open)
		h.Flush()
		if got := p.out.String(); !strings.Contains(got, want) {
			t.Errorf("got %q, want it to contain %q", got, want)
		}
	}
}
