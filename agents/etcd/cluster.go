package etcd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/shard"
)

// This file has the work of a leader: it changes the members, and reports their progress.

// change is a request to the leader. target is the member that it concerns, or nil if etcd does not list that member.
type change func(c *clientv3.Client, target *etcdMember, all []etcdMember) error

var errNotListed = errors.New("etcd does not list that member")

// AddLearner implements shard.Raft.
func (s *Storage) AddLearner(ctx context.Context, id shard.ID, p shard.Peer) error {
	srv, err := s.server(id)
	if err != nil {
		return err
	}
	url, err := srv.currentMembership().peerURL(p)
	if err != nil {
		return err
	}
	a, _ := addressOf(id, p.Endpoint) // peerURL has checked the endpoint
	return srv.change(ctx, p.Member, func(c *clientv3.Client, target *etcdMember, all []etcdMember) error {
		if target != nil {
			return nil
		}
		// etcd does not check for which member a message is meant, so two members must never share an address.
		if slices.ContainsFunc(all, func(e etcdMember) bool { return e.hasAddress(a) }) {
			return fmt.Errorf("an earlier member at %s has not been removed yet", p.Endpoint)
		}
		_, err := c.MemberAddAsLearner(c.Ctx(), []string{url})
		return err
	})
}

// Promote implements shard.Raft.
func (s *Storage) Promote(ctx context.Context, id shard.ID, p shard.Peer) error {
	return s.change(ctx, id, p.Member, func(c *clientv3.Client, target *etcdMember, _ []etcdMember) (err error) {
		if target == nil {
			return errNotListed
		} else if target.IsLearner {
			_, err = c.MemberPromote(c.Ctx(), target.ID)
		}
		return err
	})
}

// Remove implements shard.Raft.
func (s *Storage) Remove(ctx context.Context, id shard.ID, member uint64) error {
	return s.change(ctx, id, member, func(c *clientv3.Client, target *etcdMember, _ []etcdMember) (err error) {
		if target != nil {
			_, err = c.MemberRemove(c.Ctx(), target.ID)
		}
		return err
	})
}

// Transfer implements shard.Raft.
func (s *Storage) Transfer(ctx context.Context, id shard.ID, to shard.Peer) error {
	return s.change(ctx, id, to.Member, func(c *clientv3.Client, target *etcdMember, _ []etcdMember) error {
		if target == nil {
			return errNotListed
		}
		_, err := c.MoveLeader(c.Ctx(), target.ID)
		return err
	})
}

func (s *Storage) change(ctx context.Context, id shard.ID, member uint64, do change) error {
	srv, err := s.server(id)
	if err != nil {
		return err
	}
	return srv.change(ctx, member, do)
}

// change sends a request to the local etcd, if that leads. The target is from the latest committed configuration.
func (s *server) change(ctx context.Context, member uint64, do change) error {
	s.changing.Lock()
	defer s.changing.Unlock()
	m := s.currentMembership()
	_, err := call(ctx, s.address.clientURL(), requestTimeout, func(c *clientv3.Client) (any, error) {
		// etcd 3.4 has no linearizable list of members. But this request passes through the log, so a list that follows
		// it is current. Unlike a read of a key, it works during an alarm, and does not count as a client's request.
		if _, err := c.AlarmList(c.Ctx()); err != nil {
			return nil, err
		}
		own, err := c.Status(c.Ctx(), s.address.clientURL())
		if err != nil {
			return nil, err
		} else if own.Leader != m.EtcdID || own.Header.MemberId != m.EtcdID {
			return nil, errors.New("this member does not lead")
		}
		members, err := membersAt(c.Ctx(), s.address)
		if err != nil {
			return nil, err
		}
		return nil, do(c, m.find(members, member), members)
	})
	return err
}

// progressOf returns shard.RaftStatus.Members. etcd does not reveal the progress of followers, so it asks each of them.
func (m membership) progressOf(
	ctx context.Context, members []etcdMember, leader *clientv3.StatusResponse,
) []shard.MemberProgress {
	all := make([]shard.MemberProgress, len(members))
	var wg sync.WaitGroup
	for i, e := range members {
		all[i] = shard.MemberProgress{Member: m.idOf(e), Voter: !e.IsLearner, CaughtUp: e.ID == leader.Leader}
		if all[i].CaughtUp || len(e.ClientURLs) == 0 { // a member announces that URL after each start
			continue
		}
		wg.Go(func() {
			st, err := statusOf(ctx, e.ClientURLs[0])
			all[i].CaughtUp = err == nil && st.Header.MemberId == e.ID && st.Leader == leader.Leader &&
				st.RaftAppliedIndex+caughtUpEntries >= leader.RaftIndex
		})
	}
	wg.Wait()
	return all
}

// updateAddresses corrects the peer URLs of the members that have moved.
//
// In etcd 3.4, such an update makes a learner look like a voter. So a learner is removed instead, and Cairn adds it
// again.
func (s *server) updateAddresses(ctx context.Context, m membership, members []etcdMember) {
	for _, p := range m.Peers {
		if p.Member == m.Member { // Cairn may not have passed on the member's own move yet
			p.Endpoint = s.cfg.Listen
		}
		url, err := m.peerURL(p)
		if e := m.find(members, p.Member); err != nil || e == nil || slices.Contains(e.PeerURLs, url) {
			continue
		}
		err = s.change(ctx, p.Member, func(c *clientv3.Client, target *etcdMember, _ []etcdMember) (err error) {
			if target == nil {
				return errNotListed
			} else if target.IsLearner {
				_, err = c.MemberRemove(c.Ctx(), target.ID)
			} else {
				_, err = c.MemberUpdate(c.Ctx(), target.ID, []string{url})
			}
			return err
		})
		s.log.Info("updating the address of a member", "url", url, "error", err)
	}
}

// listingOfPeers asks all peers for their members, and returns the first answer that lists the local member, or nil.
func (m membership) listingOfPeers(ctx context.Context) []etcdMember {
	addresses := m.addresses()
	answers := make([][]etcdMember, len(addresses))
	var wg sync.WaitGroup
	for i, a := range addresses {
		wg.Go(func() { answers[i], _ = membersAt(ctx, a) }) // a peer that is down lists no members
	}
	wg.Wait()
	for _, members := range answers {
		if m.find(members, m.Member) != nil {
			return members
		}
	}
	return nil
}

// membersAt returns the configuration that a server has applied. Unlike the API for clients, the one for peers also
// answers on a learner, and without a quorum.
func membersAt(ctx context.Context, a address) (members []etcdMember, _ error) {
	err := get(ctx, "http://"+a.forPeers().String()+"/members", func(resp *http.Response) error {
		return json.NewDecoder(resp.Body).Decode(&members)
	})
	return members, err
}

func get(ctx context.Context, url string, read func(*http.Response) error) error {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true, DisableCompression: true}}
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	return read(resp)
}

func statusOf(ctx context.Context, clientURL string) (*clientv3.StatusResponse, error) {
	return call(ctx, clientURL, statusTimeout, func(c *clientv3.Client) (*clientv3.StatusResponse, error) {
		return c.Status(c.Ctx(), clientURL)
	})
}

// call sends a request to one server. It opens a new connection, because gRPC would delay an existing connection that
// has failed before.
func call[T any](
	ctx context.Context, clientURL string, timeout time.Duration, f func(*clientv3.Client) (T, error),
) (resp T, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	c, err := clientv3.New(clientv3.Config{
		Endpoints:   []string{clientURL},
		Context:     ctx,
		Logger:      zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithNoProxy()},
	})
	if err != nil {
		return resp, err
	}
	defer c.Close()
	if resp, err = f(c); err != nil {
		err = fmt.Errorf("%s: %w", clientURL, err)
	}
	return resp, err
}
