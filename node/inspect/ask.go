package inspect

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/membership"
)

// Answer is a node's response to a status request, or the error.
type Answer struct {
	Record *metapb.NodeRecord
	Status *clusterpb.NodeStatusResponse
	Err    error
}

// question is a request for all nodes, and the place for their answers.
type question struct {
	request *clusterpb.NodeStatusRequest
	answers *[]Answer
}

var errGone = errors.New("the node is no longer part of the cluster")

// AskAll sends a request to all nodes, and returns their answers in the order of their ids.
func (in *Inspector) AskAll(ctx context.Context, req *clusterpb.NodeStatusRequest) (answers []Answer) {
	in.askAll(ctx, question{req, &answers})
	return answers
}

// Ask sends a request to one node. The caller limits the time.
func (in *Inspector) Ask(
	ctx context.Context, n *metapb.NodeRecord, req *clusterpb.NodeStatusRequest,
) (*clusterpb.NodeStatusResponse, error) {
	conn, err := in.cfg.Dial(n.Address)
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }()
	return askOver(ctx, conn, n, req)
}

func (in *Inspector) askAll(ctx context.Context, questions ...question) {
	in.askAllBut(ctx, func(uint64) bool { return false }, questions...)
}

// askAllBut leaves out the other nodes for which skip returns true.
func (in *Inspector) askAllBut(ctx context.Context, skip func(node uint64) bool, questions ...question) {
	own := in.cfg.Self.OwnRecord()
	nodes := slices.DeleteFunc(slices.Clone(in.cfg.Members.Nodes()), func(n *metapb.NodeRecord) bool {
		return n.NodeId == own.NodeId || skip(n.NodeId)
	})
	nodes = append(nodes, own)
	slices.SortFunc(nodes, func(a, b *metapb.NodeRecord) int { return cmp.Compare(a.NodeId, b.NodeId) })

	for _, q := range questions {
		*q.answers = make([]Answer, len(nodes))
	}
	var g errgroup.Group
	g.SetLimit(in.cfg.Fanout)
	for i, n := range nodes {
		g.Go(func() error {
			for j, answer := range in.askNode(ctx, n, n == own, questions) {
				assert.Debug(answer.Record == n && (answer.Status != nil || answer.Err != nil),
					"a node has neither an answer nor an error")
				(*questions[j].answers)[i] = answer
			}
			return nil
		})
	}
	_ = g.Wait() // each answer carries its own error
}

// askNode returns one node's answer to each question. The requests run in parallel, and share one connection.
func (in *Inspector) askNode(ctx context.Context, n *metapb.NodeRecord, isSelf bool, questions []question) []Answer {
	fail := func(err error) []Answer { return slices.Repeat([]Answer{{Record: n, Err: err}}, len(questions)) }
	if liveness.IsFinal(n.State) {
		return fail(errGone)
	}
	ask := in.cfg.Self.NodeStatus
	if !isSelf {
		conn, err := in.cfg.Dial(n.Address)
		if err != nil {
			return fail(err)
		}
		defer func() { _ = conn.Close() }()
		ask = func(asking context.Context, req *clusterpb.NodeStatusRequest) (*clusterpb.NodeStatusResponse, error) {
			resp, err := askOver(asking, conn, n, req)
			return resp, membership.ExplainUnreachable(ctx, n.Address, err)
		}
	}
	asking, cancel := context.WithTimeout(ctx, in.cfg.Timeout+statusRoundTrips*in.cfg.RoundTrip())
	defer cancel()
	answers := make([]Answer, len(questions))
	var wg sync.WaitGroup
	for i, q := range questions {
		wg.Go(func() {
			resp, err := ask(asking, q.request)
			answers[i] = Answer{Record: n, Status: resp, Err: err}
		})
	}
	wg.Wait()
	return answers
}

func askOver(
	ctx context.Context, conn *grpc.ClientConn, n *metapb.NodeRecord, req *clusterpb.NodeStatusRequest,
) (*clusterpb.NodeStatusResponse, error) {
	resp, err := clusterpb.NewClusterClient(conn).NodeStatus(ctx, req)
	if err != nil {
		return nil, err
	}
	if resp.Node.GetNodeId() != n.NodeId {
		return nil, fmt.Errorf("unexpected node %s at address %s", base.NodeID(resp.Node.GetNodeId()), n.Address)
	}
	return resp, nil
}
