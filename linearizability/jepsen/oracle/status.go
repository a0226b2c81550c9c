package oracle

import (
	"context"
	"fmt"
	"time"
)

// status is the answer of cairn status at one node.
type status struct {
	node   string
	asked  time.Time
	green  bool
	causes []string
	err    error // the command has failed, which is not green
}

// askStatus runs cairn status at a random node.
func (o *oracle) askStatus(ctx context.Context) *status {
	n := o.anyNode()
	s := &status{node: n.Name, asked: time.Now()}
	s.causes, s.err = o.cluster.Problems(ctx, n)
	s.green = s.err == nil && len(s.causes) == 0
	return s
}

func (s *status) String() string {
	switch {
	case s == nil:
		return "the status was not read"
	case s.err != nil:
		return fmt.Sprintf("the status at %s fails: %v", s.node, s.err)
	case s.green:
		return fmt.Sprintf("the status at %s is green", s.node)
	}
	return fmt.Sprintf("the status at %s is not green, with the causes %q", s.node, s.causes)
}
