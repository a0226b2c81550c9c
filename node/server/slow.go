package server

import (
	"fmt"
	"path"
	"sync"
	"time"

	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
)

// slowCalls records the slow calls of one method as events, at most one per slowCallInterval. Each event states how
// many slow calls were omitted before it.
type slowCalls struct {
	method string
	record func(*clusterpb.Event)

	mu      sync.Mutex
	next    time.Time
	omitted int
}

// add records a call that took at least slowCallThreshold. It leaves out the text of err, which may quote the request.
func (s *slowCalls) add(took time.Duration, err error) {
	if !isClientRequest(s.method) || waitsForClients(s.method) || hasNoServerTimeout(s.method) {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if time.Now().Before(s.next) {
		s.omitted++
		return
	}
	message := fmt.Sprintf("%s took %s: %s", path.Base(s.method), took.Round(time.Millisecond), status.Code(err))
	if s.omitted > 0 {
		message += fmt.Sprintf(" (earlier slow ones not recorded: %d)", s.omitted)
	}
	s.next, s.omitted = time.Now().Add(slowCallInterval), 0
	s.record(&clusterpb.Event{Kind: clusterpb.Kind_KIND_SLOW_REQUEST, Message: message})
}

// recordEvent records an event, if the node is a member of a cluster.
func (s *Server) recordEvent(e *clusterpb.Event) {
	if n := s.node.Parts(); n != nil {
		n.Events.Record(e)
	}
}
