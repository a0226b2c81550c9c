package platform

import (
	"container/list"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"

	"golang.org/x/time/rate"
)

// FileTable limits the number of connections. Each connection is either spare or kept. A new connection is spare, and
// becomes kept when it is used while fewer than keepMax connections are kept. To make room, the table closes only spare
// connections. A FileTable is safe for concurrent use.
type FileTable struct {
	keepMax, max int
	logger       *slog.Logger
	warning      rate.Sometimes

	mu    sync.Mutex
	kept  int
	open  int                   // kept and spare connections. Invariant: kept <= keepMax < max, and open <= max
	spare map[string]*list.List // of *FileSlot, by remote host; the least recently used first
	clock uint64                // logical clock for FileSlot.usedAt
}

// FileSlot is the place of a connection in a FileTable. The methods of a nil FileSlot do nothing.
type FileSlot struct {
	table    *FileTable
	conn     net.Conn
	host     string
	unlinked atomic.Bool // the slot is no longer spare

	// Guarded by table.mu.
	element *list.Element // nil unless the slot is spare
	usedAt  uint64
	kept    bool
}

// NewFileTable returns an empty table. keep is the maximum number of kept connections, and spare is the additional room
// for spare connections.
func NewFileTable(keep, spare int, logger *slog.Logger) *FileTable {
	return &FileTable{
		keepMax: keep,
		max:     keep + max(spare, 1),
		logger:  logger,
		warning: rate.Sometimes{Interval: warnInterval},
		spare:   make(map[string]*list.List),
	}
}

// Add adds a connection that was just accepted. If the table is full, Add closes the least recently used spare
// connection of the host that has the most spare connections. Call it before accepting the next connection.
func (t *FileTable) Add(c net.Conn) *FileSlot {
	s := &FileSlot{table: t, conn: c}
	if address, ok := c.RemoteAddr().(*net.TCPAddr); ok {
		s.host = address.IP.String()
	}
	if victim := t.add(s); victim != nil {
		_ = victim.conn.Close() // the goroutine that serves it gets an error, and cleans up
		t.warning.Do(func() {
			t.logger.Warn("too many connections: closing the least recently used", "host", victim.host,
				"limit", t.max, "remedy", "find the client that leaks connections, or raise the limit of open files")
		})
	}
	return s
}

// Use records a request on the connection. From then on the table keeps the connection, if it has room.
func (s *FileSlot) Use() {
	if s == nil || s.unlinked.Load() {
		return
	}
	t := s.table
	t.mu.Lock()
	defer t.mu.Unlock()
	switch {
	case s.element == nil:
	case t.kept < t.keepMax:
		t.unlinkSpare(s)
		s.kept = true
		t.kept++
	default:
		t.clock++
		s.usedAt = t.clock
		t.spare[s.host].MoveToBack(s.element)
	}
}

// Release removes the connection from the table, because it was closed or is exempt from the limit. It may be repeated.
func (s *FileSlot) Release() {
	if s == nil {
		return
	}
	s.table.mu.Lock()
	defer s.table.mu.Unlock()
	s.table.remove(s)
}

func (t *FileTable) add(s *FileSlot) (victim *FileSlot) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.open == t.max {
		victim = t.chooseVictim()
		t.remove(victim)
	}
	if t.spare[s.host] == nil {
		t.spare[s.host] = list.New()
	}
	t.open++
	t.clock++
	s.element, s.usedAt = t.spare[s.host].PushBack(s), t.clock
	return victim
}

func (t *FileTable) chooseVictim() (victim *FileSlot) {
	most := 0
	for _, slots := range t.spare {
		first := slots.Front().Value.(*FileSlot)
		if n := slots.Len(); n > most || n == most && first.usedAt < victim.usedAt {
			victim, most = first, n
		}
	}
	return victim
}

func (t *FileTable) remove(s *FileSlot) {
	switch {
	case s.element != nil:
		t.unlinkSpare(s)
		t.open--
	case s.kept:
		s.kept = false
		t.kept--
		t.open--
	}
}

// unlinkSpare removes a slot from its host's list of spare connections.
func (t *FileTable) unlinkSpare(s *FileSlot) {
	slots := t.spare[s.host]
	slots.Remove(s.element)
	if slots.Len() == 0 {
		delete(t.spare, s.host)
	}
	s.element = nil
	s.unlinked.Store(true)
}
