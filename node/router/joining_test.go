package router

import (
	"errors"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/base"
)

// A node that has just restarted refuses the stream, which the sender learns only after it has sent a write.
func TestWriteToJoiningNodeIsNotAmbiguous(t *testing.T) {
	for message, want := range map[string]bool{JoiningText + ": the node has just started": false, "error reading from server: EOF": true} {
		write := &call{id: 1, sent: true, done: make(chan answer, 1)}
		s := &requestStream{to: 2, pending: map[uint64]*call{1: write}}
		s.end(ending{cause: status.Error(codes.Unavailable, message)})
		err := (<-write.done).err
		if _, ambiguous := errors.AsType[*base.Ambiguous](err); err == nil || ambiguous != want {
			t.Errorf("stream ended with %q: got %v, want ambiguous: %t", message, err, want)
		}
	}
}
