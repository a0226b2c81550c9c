package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/server"
)

// If a node does not answer within noticeAfter, every command prints to stderr what it is waiting for: the ranges
// without a leader, and which of their nodes are unreachable. If a call fails with Unavailable, the command prints this
// notice, and then the error. Host.Dial installs the necessary interceptors.

const (
	// noticeAfter is longer than a healthy cluster takes to answer, even during a change of leader.
	noticeAfter = 2 * time.Second
	// maxNoticePause is the maximum interval between two status requests. They back off because each one asks all nodes
	// about all ranges.
	maxNoticePause = time.Minute
)

// waitNotice prints notices for slow calls of one connection.
type waitNotice struct {
	address string
	stderr  io.Writer

	mu         sync.Mutex
	lastNotice string
	stale      bool // the node has no quorum, and the user was warned
}

// noNotice is a context key that suppresses notices for a call, such as the status request of a notice itself.
type noNotice struct{}

// WithoutNotices returns a context whose calls print no notices, however slow they are.
func WithoutNotices(ctx context.Context) context.Context {
	return context.WithValue(ctx, noNotice{}, true)
}

func (n *waitNotice) unary(
	ctx context.Context,
	method string,
	req, reply any,
	cc *grpc.ClientConn,
	invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	if ctx.Value(noNotice{}) == nil {
		defer n.watch(ctx, cc)()
	}
	if !server.AnswersStale(method) {
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	return n.callOrReadStale(ctx, func(ctx context.Context) error {
		return invoke(ctx, method, req, reply, cc, opts...)
	})
}

// callOrReadStale makes a read-only call. If the node cannot reach a quorum, callOrReadStale warns the user and repeats
// the call as a stale read, which the node answers from its own replicas. Later calls skip the first attempt.
func (n *waitNotice) callOrReadStale(ctx context.Context, call func(context.Context) error) error {
	staleCtx := metadata.AppendToOutgoingContext(ctx, base.StaleHeader, "true")
	n.mu.Lock()
	warned := n.stale
	n.mu.Unlock()
	if warned {
		return call(staleCtx)
	}
	err := call(ctx)
	_, unreachable := errors.AsType[*NoResponseError](err)
	if unreachable || status.Code(err) != codes.Unavailable || call(staleCtx) != nil {
		return err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.stale = true
	fmt.Fprintf(n.stderr,
		"warning: the node at %s cannot reach a quorum, so this output may be out of date: see cairn status\n",
		n.address)
	return nil
}

func (n *waitNotice) stream(
	ctx context.Context,
	desc *grpc.StreamDesc,
	cc *grpc.ClientConn,
	method string,
	open grpc.Streamer,
	opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	s, err := open(ctx, desc, cc, method, opts...)
	if err != nil {
		return nil, err
	}
	return &noticedStream{ClientStream: s, notice: n, conn: cc}, nil
}

// noticedStream prints notices while a message is overdue.
type noticedStream struct {
	grpc.ClientStream
	notice *waitNotice
	conn   *grpc.ClientConn
}

func (s *noticedStream) RecvMsg(m any) error {
	defer s.notice.watch(s.Context(), s.conn)()
	return s.ClientStream.RecvMsg(m)
}

// watch prints notices until the returned function is called.
func (n *waitNotice) watch(ctx context.Context, cc *grpc.ClientConn) (answered func()) {
	ctx, cancel := context.WithCancel(WithoutNotices(ctx))
	go func() {
		timer := time.NewTimer(noticeAfter)
		defer timer.Stop()
		backoff := base.Backoff{Min: noticeAfter, Max: maxNoticePause}
		for pause := backoff.Min; ; pause = backoff.Next(pause) {
			select {
			case <-ctx.Done():
				return
			case <-timer.C:
				n.notify(ctx, cc)
				timer.Reset(pause)
			}
		}
	}()
	return cancel
}

// notify requests the cluster status, and prints what the command is waiting for. It does not repeat the previous
// notice.
func (n *waitNotice) notify(ctx context.Context, cc *grpc.ClientConn) {
	reqCtx, cancel := context.WithTimeout(ctx, StatusTimeout)
	defer cancel()
	resp, err := clusterpb.NewClusterClient(cc).Status(reqCtx, &clusterpb.StatusRequest{Ranges: true})
	text := describeLeaderless(resp)
	var unreachable *NoResponseError
	if errors.As(err, &unreachable) {
		text = "waiting for a response from " + n.address + "\n"
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if ctx.Err() == nil && text != "" && text != n.lastNotice {
		n.lastNotice = text
		_, _ = io.WriteString(n.stderr, text) // a notice that cannot be printed changes nothing
	}
}

// printed reports whether a notice was printed.
func (n *waitNotice) printed() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.lastNotice != ""
}

// describeLeaderless describes the ranges without a reachable leader, with one line per set of nodes.
func describeLeaderless(s *clusterpb.StatusResponse) string {
	reachable := map[uint64]bool{}
	for _, n := range s.GetNodes() {
		reachable[n.Node.GetNodeId()] = n.Reachable
	}
	names := StatusNames(s)
	var order []string
	ranges := map[string][]string{}
	for _, r := range s.GetRanges() {
		if reachable[r.LeaderNode] {
			continue
		}
		var up, down []uint64
		for _, rep := range r.Descriptor_.GetReplicas() {
			if reachable[rep.NodeId] {
				up = append(up, rep.NodeId)
			} else {
				down = append(down, rep.NodeId)
			}
		}
		problem := fmt.Sprintf("no leader; reachable %s, unreachable %s",
			orNone(names.List(up)), orNone(names.List(down)))
		if ranges[problem] == nil {
			order = append(order, problem)
		}
		name := RangeName(r.Descriptor_)
		if r.Descriptor_.GetShard() == nil {
			name += " (" + r.Keyspace + ")"
		}
		ranges[problem] = append(ranges[problem], name)
	}
	var b strings.Builder
	for _, problem := range order {
		names := ranges[problem]
		if more := len(names) - maxNoticeRanges; more > 0 {
			names = append(names[:maxNoticeRanges:maxNoticeRanges], fmt.Sprintf("%d more", more))
		}
		fmt.Fprintf(&b, "waiting for %s: %s\n", strings.Join(names, ", "), problem)
	}
	return b.String()
}

// maxNoticeRanges is the maximum number of ranges named per line. It is enough to name all built-in ranges.
const maxNoticeRanges = 6

func orNone(names string) string { return cmp.Or(strings.ReplaceAll(names, ",", ", "), "none") }
