package main

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"golang.org/x/sys/unix"
	core "k8s.io/api/core/v1"
)

const (
	// A client starts a write at each writeInterval, whether or not its earlier ones have ended. So the measured pause
	// is that of the database and of Kubernetes, and not that of a client's time-out.
	writeInterval = 50 * time.Millisecond
	writeTimeout  = 2 * time.Second
	// A client opens at most one connection in dialEvery intervals. More logins would saturate a small machine.
	dialEvery = 4
)

// write is an acknowledged write.
type write struct {
	id           int64
	timeline     string // of the server that has acknowledged it, in hexadecimal of a fixed width
	began, ended time.Time
	viaService   bool
}

// history collects the writes of several clients.
type history struct {
	lastID  atomic.Int64
	clients sync.WaitGroup

	mu      sync.Mutex
	writes  []write
	lastErr error // of a write through the Service
}

// connectionOf returns the connection that a Secret of the chart describes.
func connectionOf(secret map[string][]byte, key string) (*pgx.ConnConfig, error) {
	cfg, err := pgx.ParseConfig(strings.Replace(string(secret[key]), "&sslrootcert=/etc/cairn/ca.crt", "", 1))
	if err != nil {
		return nil, err
	}
	cfg.TLSConfig.RootCAs = x509.NewCertPool()
	if !cfg.TLSConfig.RootCAs.AppendCertsFromPEM(secret["ca.crt"]) || cfg.TLSConfig.InsecureSkipVerify {
		return nil, errors.New("the Secret does not let a client verify the server")
	}
	return cfg, nil
}

// pinnedTo returns a connection from the machine of a pod to that pod, which no cut separates from its server.
func pinnedTo(p core.Pod, cfg *pgx.ConnConfig) *pgx.ConnConfig {
	cfg = cfg.Copy()
	cfg.Host = p.Status.PodIP
	cfg.DialFunc = func(ctx context.Context, network, address string) (conn net.Conn, err error) {
		done := make(chan struct{})
		go func() {
			defer close(done)
			runtime.LockOSThread() // the thread ends with the goroutine, so no other code runs in that namespace
			var machine *os.File
			machine, err = os.Open("/run/netns/" + p.Spec.NodeName)
			if err != nil {
				return
			}
			defer machine.Close()
			err = unix.Setns(int(machine.Fd()), unix.CLONE_NEWNET)
			if err == nil {
				conn, err = new(net.Dialer).DialContext(ctx, network, address)
			}
		}()
		<-done
		return conn, err
	}
	return cfg
}

// startClient writes rows until ctx ends.
func (h *history) startClient(ctx context.Context, cfg *atomic.Pointer[pgx.ConnConfig], viaService bool) {
	h.clients.Go(func() {
		idle := make(chan *pgx.Conn, 2)
		var running sync.WaitGroup
		ticks := time.Tick(writeInterval)
		for i := 0; ctx.Err() == nil; i++ {
			<-ticks
			var conn *pgx.Conn
			select {
			case conn = <-idle:
			default:
				if i%dialEvery != 0 {
					continue
				}
			}
			running.Go(func() {
				w, err := h.write(cfg.Load(), conn, idle, viaService)
				h.mu.Lock()
				defer h.mu.Unlock()
				if err == nil {
					h.writes = append(h.writes, w)
				} else if viaService {
					h.lastErr = err
				}
			})
		}
		running.Wait()
		close(idle)
		for conn := range idle {
			_ = conn.Close(ctx)
		}
	})
}

// write writes one row, on a new connection if conn is nil. It then puts the connection into idle, or closes it.
func (h *history) write(
	cfg *pgx.ConnConfig, conn *pgx.Conn, idle chan *pgx.Conn, viaService bool,
) (w write, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), writeTimeout)
	defer cancel()
	if conn == nil {
		conn, err = pgx.ConnectConfig(ctx, cfg)
		if err != nil {
			return w, err
		}
	}
	w = write{id: h.lastID.Add(1), began: time.Now(), viaService: viaService}
	const insert = "insert into rows values ($1) returning left(pg_walfile_name(pg_current_wal_lsn()), 8)"
	err = conn.QueryRow(ctx, insert, w.id).Scan(&w.timeline)
	w.ended = time.Now()
	if _, isAnswer := errors.AsType[*pgconn.PgError](err); err == nil || isAnswer && !viaService && !conn.IsClosed() {
		select {
		case idle <- conn:
			return w, err
		default:
		}
	}
	_ = conn.Close(ctx)
	return w, err
}

// acknowledged returns the writes so far, in the order of their ends.
func (h *history) acknowledged() []write {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.SortedFunc(slices.Values(h.writes), func(a, b write) int { return a.ended.Compare(b.ended) })
}

// checkWrite returns an error unless an acknowledged write has the wanted property.
func (h *history) checkWrite(wanted func(write) bool) error {
	if slices.ContainsFunc(h.acknowledged(), wanted) {
		return nil
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	return fmt.Errorf("no such write was acknowledged; the last error: %w", h.lastErr)
}

// longestPause returns the longest time between two writes, and its start.
func longestPause(writes []write) (from time.Time, longest time.Duration) {
	for i := 1; i < len(writes); i++ {
		if pause := writes[i].ended.Sub(writes[i-1].ended); pause > longest {
			from = writes[i-1].ended
			longest = pause
		}
	}
	return from, longest
}

// onFormerPrimary counts the writes that began after a server with a later timeline had acknowledged one.
func onFormerPrimary(writes []write) (count int) {
	firstEnd := map[string]time.Time{}
	for _, w := range slices.Backward(writes) {
		firstEnd[w.timeline] = w.ended
	}
	for _, w := range writes {
		for timeline, ended := range firstEnd {
			if timeline > w.timeline && ended.Before(w.began) {
				count++
				break
			}
		}
	}
	return count
}

// missing returns the writes that the database lacks.
func missing(ctx context.Context, cfg *pgx.ConnConfig, writes []write) ([]write, error) {
	conn, err := pgx.ConnectConfig(ctx, cfg)
	if err != nil {
		return nil, err
	}
	defer conn.Close(ctx)
	rows, _ := conn.Query(ctx, "select id from rows order by id") // CollectRows returns the error
	ids, err := pgx.CollectRows(rows, pgx.RowTo[int64])
	return slices.DeleteFunc(slices.Clone(writes), func(w write) bool {
		_, found := slices.BinarySearch(ids, w.id)
		return found
	}), err
}
