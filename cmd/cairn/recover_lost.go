package main

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// A recovery gives a range a second leader if the nodes that are declared lost still run. No survivor can prove that
// they do not. This file has the two precautions of cairn recover plan: it looks for those nodes from several places,
// and it asks for a confirmation where a mistake is most likely.

const (
	// lostProbeTimeout is how long the nodes that are declared lost get to answer. It allows for a connection over a
	// long link that loses a packet.
	lostProbeTimeout = 5 * time.Second
	// lostProbeRelays limits the survivors that each try to reach every lost node. It covers a typical second site, and
	// keeps the connections from growing with the square of a large cluster.
	lostProbeRelays = 16
)

// probeLost returns the lost nodes that answer this command or a survivor. A new node at the address of a lost one does
// not count.
func (s *surveyor) probeLost(ctx context.Context, host *cli.Host) []uint64 {
	ctx, cancel := context.WithTimeout(ctx, lostProbeTimeout)
	defer cancel()
	known := map[uint64]*metapb.NodeRecord{}
	for _, survey := range slices.Backward(s.surveys) { // prefer the records of the first survey
		for _, n := range survey.Nodes {
			known[n.NodeId] = n
		}
	}
	relays := []string{noRelay}
	for _, survey := range s.surveys[:min(len(s.surveys), lostProbeRelays)] {
		if n := known[survey.NodeId]; n != nil {
			relays = append(relays, n.Address)
		}
	}
	var mu sync.Mutex
	var wg sync.WaitGroup
	running := map[uint64]bool{}
	for _, id := range s.lost {
		if known[id] == nil {
			continue // the plan reports the unknown node
		}
		for _, relay := range relays {
			wg.Go(func() {
				answer := s.identify(ctx, host, known[id].Address, relay)
				if answer.GetNodeId() == id && answer.GetClusterId() == s.surveys[0].ClusterId {
					mu.Lock()
					defer mu.Unlock()
					running[id] = true
				}
			})
		}
	}
	wg.Wait()
	return slices.Sorted(maps.Keys(running))
}

// identify returns the first part of the survey of the node at address, which has its IDs, or nil if the node does not
// answer. Unless relay is noRelay, the request passes through the node at that address.
func (s *surveyor) identify(ctx context.Context, host *cli.Host, address, relay string) *clusterpb.Survey {
	first, req := address, &clusterpb.SurveyRequest{}
	if s.relayed {
		first, req = host.Address, &clusterpb.SurveyRequest{Address: address, Via: relay}
	} else if relay != noRelay {
		first, req = relay, &clusterpb.SurveyRequest{Address: address}
	}
	conn, err := host.WithAddress(first).Dial()
	if err != nil {
		return nil
	}
	defer func() { _ = conn.Close() }()
	stream, err := clusterpb.NewRecoveryClient(conn).Survey(ctx, req)
	if err != nil {
		return nil
	}
	resp, _ := stream.Recv() // an error is the expected result
	return resp.GetPart()
}

// checkConfirmed returns an error if a plan promotes an observer, unless confirmed names exactly the lost nodes. The
// voters of such a range may all be at another site, and one broken link makes that site look lost.
func checkConfirmed(plan *clusterpb.Plan, confirmed []string, names *cli.Directory) error {
	promotesObserver := func(s *clusterpb.Step) bool {
		return s.Source != nil && desc.ReplicaOn(s.Source.Descriptor_, base.NodeID(s.NodeId)).GetKind() == desc.Observer
	}
	if !slices.ContainsFunc(plan.Steps, promotesObserver) {
		return nil
	}
	down, err := names.ParseAll(confirmed)
	if err != nil {
		return err
	}
	slices.Sort(down)
	if slices.Equal(down, slices.Sorted(slices.Values(plan.LostNodes))) {
		return nil
	}
	return cli.UsageErrorf("the plan was not written, because it promotes observers. If only the link to %s is "+
		"broken, these nodes still accept writes, and you would get two leaders: turn them off, or cut them off from "+
		"all clients, and then confirm with --yes-they-are-down %[1]s", names.List(plan.LostNodes))
}
