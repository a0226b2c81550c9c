package membership

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/security/pki"
)

// peer is a node that was asked, and its reply.
type peer struct {
	joinAddress // the probed address, which may differ from the advertised one
	id          *clusterpb.IdentityResponse
}

// survey is the result of one round of probes.
type survey struct {
	members     []*peer // members of a cluster, all of the same one unless conflict is set
	waiting     []*peer // members of no cluster, ordered by advertised address; without this node
	unreachable []error // "address: reason" of each failed probe that is not in rejected
	// rejected has "address: reason" for each node that shares neither a cluster nor a token with this node.
	rejected []error
	self     int   // number of addresses that lead to this node
	conflict error // why no cluster can be chosen at the moment, for example because names resolve to two of them
}

// noCluster is the cluster id of a node that is not a member yet.
const noCluster = 0

// probeAll probes all addresses in --join. After a reply from a member of ownCluster, it waits only briefly for the
// others. With noCluster, it waits for all of them.
func (j *Joiner) probeAll(ctx context.Context, ownCluster uint64) (*survey, error) {
	type answer struct {
		id  *clusterpb.IdentityResponse
		err error
	}
	places, unreachable := j.discover(ctx)
	answers := make([]answer, len(places))
	probes, cancelProbes := context.WithCancel(ctx)
	defer cancelProbes()
	var g errgroup.Group
	for i, p := range places {
		g.Go(func() error {
			ctx, cancel := context.WithTimeout(probes, j.cfg.ProbeTimeout)
			defer cancel()
			id, err := probe(ctx, j.cfg.Dial, p.address)
			answers[i] = answer{id, err}
			if err == nil && ownCluster != noCluster && id.ClusterId == ownCluster &&
				!bytes.Equal(id.StoreUuid, j.uuid) {
				time.AfterFunc(joinProbeGrace, cancelProbes)
			}
			return nil
		})
	}
	_ = g.Wait() // errors are in answers
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	s := &survey{unreachable: unreachable}
	for i, p := range places {
		if err := answers[i].err; err != nil {
			s.addFailure(p.address, err)
			continue
		}
		if err := j.classify(s, &peer{joinAddress: p, id: answers[i].id}); err != nil {
			return nil, err
		}
	}
	slices.SortFunc(s.waiting, func(p, q *peer) int { return cmp.Compare(p.id.Address, q.id.Address) })
	return s, nil
}

// classify adds a reply to the survey.
func (j *Joiner) classify(s *survey, p *peer) error {
	if bytes.Equal(p.id.StoreUuid, j.uuid) {
		if p.id.Address != j.cfg.Self.Address {
			return Refusef("the node at %s has the same store as this one (uuid %x): one of "+
				"the two is a copy: start this node with another store directory", p.id.Address, j.uuid)
		}
		s.self++
		return nil
	}
	if p.id.ClusterId == 0 && p.id.Address == j.cfg.Self.Address {
		s.conflict = base.SettingErrorf(
			"the node at %s advertises %s, like this one: give each node a unique address ({advertise})",
			p.address, p.id.Address)
	}
	list := &s.waiting
	if p.id.ClusterId != 0 {
		list = &s.members
		if len(s.members) > 0 && s.members[0].id.ClusterId != p.id.ClusterId {
			m := s.members[0]
			refusal := Refusef("{join} has nodes of two clusters: %s is part of cluster %x, and %s of cluster %x: "+
				"remove the addresses of the wrong cluster",
				m.address, m.id.ClusterId, p.address, p.id.ClusterId)
			if !m.resolved && !p.resolved {
				return refusal
			}
			s.conflict = refusal
		}
	}
	for _, known := range *list {
		if bytes.Equal(known.id.StoreUuid, p.id.StoreUuid) {
			return nil // two addresses of one node
		}
	}
	*list = append(*list, p)
	return nil
}

// addFailure adds a failed probe to the survey.
func (s *survey) addFailure(address string, err error) {
	err = base.SettingErrorf("%s: %w", address, err)
	if errors.Is(err, pki.ErrToken) || errors.Is(err, pki.ErrUnknownPeer) {
		s.rejected = append(s.rejected, err)
	} else {
		s.unreachable = append(s.unreachable, err)
	}
}

// describe returns why the node is not a member yet: the given reasons and the failed probes. There must be at least
// one reason or failed probe.
func (s *survey) describe(reasons ...error) *Joining {
	if len(s.rejected) > 0 {
		reasons = append(reasons, base.SettingErrorf("refused by %w (if the cluster does not exist yet, "+
			"all nodes need the same token, from cairn token create --bootstrap)", joinErrors(s.rejected, ", ")))
	}
	if len(s.unreachable) > 0 {
		reasons = append(reasons, base.SettingErrorf("no response from %w", joinErrors(s.unreachable, ", ")))
	}
	return joiningf("%w", joinErrors(reasons, "; "))
}

// joinErrors is like errors.Join, but with a separator. errs must not be empty.
func joinErrors(errs []error, separator string) error {
	args := make([]any, len(errs))
	for i, err := range errs {
		args[i] = err
	}
	return base.SettingErrorf("%w"+strings.Repeat(separator+"%w", len(errs)-1), args...)
}

func (p *peer) String() string {
	if p.id.NodeId != 0 {
		return fmt.Sprintf("%s at %s", base.NodeID(p.id.NodeId), p.address)
	}
	return p.address
}
