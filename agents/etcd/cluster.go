package etcd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/shard"
)

// view is the state of a cluster that has a quorum.
type view struct {
	leader  replica
	members []*pb.Member                        // the result of a linearizable read
	status  map[string]*clientv3.StatusResponse // the status of each server that answered, by peer URL
}

var errGroupDropped = errors.New("the group was dropped: a newer one uses the addresses of its members")

// survey asks all replicas for their status, and the leader for the members. It skips leaders of dropped groups, which
// may still run at the same addresses.
func survey(ctx context.Context, p placement) (*view, error) {
	all := make([]*clientv3.StatusResponse, len(p.Replicas))
	var wg sync.WaitGroup
	for i, r := range p.Replicas {
		wg.Go(func() { all[i], _ = statusOf(ctx, r) }) // the status of a server that is down stays nil
	}
	wg.Wait()
	v := &view{status: map[string]*clientv3.StatusResponse{}}
	var leaders []replica
	for i, st := range all {
		if st == nil {
			continue
		}
		v.status[p.Replicas[i].PeerURL] = st
		if st.Leader == st.Header.MemberId {
			leaders = append(leaders, p.Replicas[i])
		}
	}
	slices.SortFunc(leaders, func(a, b replica) int {
		return cmp.Compare(v.status[b.PeerURL].RaftTerm, v.status[a.PeerURL].RaftTerm)
	})
	err := errors.New("etcd has no leader")
	for _, v.leader = range leaders {
		_, err = call(ctx, v.leader, requestTimeout, func(c *clientv3.Client) (any, error) {
			return c.Get(c.Ctx(), "/", clientv3.WithCountOnly())
		})
		if err == nil { // etcd 3.4 has no linearizable member list, but a list that follows this read is current
			v.members, err = membersOf(ctx, v.leader)
		}
		switch group := groupOf(v.members); {
		case err != nil:
			return nil, err
		case group == p.GroupID:
			return v, nil
		case group > p.GroupID: // a newer group has a higher id
			err = errGroupDropped
		default:
			err = fmt.Errorf("the leader at %s belongs to another group, which was dropped", v.leader.ClientURL)
		}
	}
	return nil, err
}

// reconcile makes at most one membership change towards p, and reports whether it attempted a change. Promotions come
// first, so that replacing a member does not lower the number of live voters.
func (v *view) reconcile(ctx context.Context, p placement) (changed bool, err error) {
	if v.leader.ID != p.Self.ID || shard.Epoch(v.status[p.Self.PeerURL].RaftTerm) != p.Epoch {
		return false, fmt.Errorf("this member does not lead in term %d", p.Epoch)
	}
	var learner *pb.Member // etcd allows only one learner at a time
	for _, m := range v.members {
		if m.IsLearner {
			learner = m
		}
		if r := p.replicaAt(m.PeerURLs[0]); m.IsLearner && r != nil && r.Voter && v.isCaughtUp(m) {
			return true, v.change(ctx, func(c *clientv3.Client) (any, error) { return c.MemberPromote(c.Ctx(), m.ID) })
		}
	}
	for _, m := range v.members {
		// A leaving member can be removed at once, because Cairn never undoes a replacement. If the leader itself is
		// leaving, Cairn first transfers the leadership.
		if r := p.replicaAt(m.PeerURLs[0]); r == nil || r.Leaving && r.ID != p.Self.ID {
			return true, v.remove(ctx, m)
		}
	}
	for _, r := range p.Replicas {
		switch m := v.member(r); {
		case m != nil || r.Leaving:
		case learner == nil:
			return true, v.change(ctx, func(c *clientv3.Client) (any, error) {
				return c.MemberAddAsLearner(c.Ctx(), []string{r.PeerURL})
			})
		case !v.isCaughtUp(learner) && p.replicaAt(learner.PeerURLs[0]).ID < r.ID:
			// A dead learner must not block its replacement.
			return true, v.remove(ctx, learner)
		}
	}
	return false, nil
}

// remove removes a member, unless the others would have no quorum.
func (v *view) remove(ctx context.Context, m *pb.Member) error {
	others := slices.DeleteFunc(voters(v.members), func(o *pb.Member) bool { return o == m })
	n := len(others)
	up := len(slices.DeleteFunc(others, func(o *pb.Member) bool { return !v.isCaughtUp(o) }))
	if !m.IsLearner && 2*up <= n {
		return fmt.Errorf("without %s only %d of %d voters would be up", m.PeerURLs[0], up, n)
	}
	return v.change(ctx, func(c *clientv3.Client) (any, error) { return c.MemberRemove(c.Ctx(), m.ID) })
}

func (v *view) change(ctx context.Context, f func(*clientv3.Client) (any, error)) error {
	_, err := call(ctx, v.leader, requestTimeout, f)
	return err
}

// member returns the member at the address of a replica, or nil.
func (v *view) member(r replica) *pb.Member {
	if i := slices.IndexFunc(v.members, func(m *pb.Member) bool { return m.PeerURLs[0] == r.PeerURL }); i >= 0 {
		return v.members[i]
	}
	return nil
}

// isCaughtUp reports whether a member is up, knows the leader, and has caught up.
func (v *view) isCaughtUp(m *pb.Member) bool {
	st, leader := v.status[m.PeerURLs[0]], v.status[v.leader.PeerURL]
	return st != nil && st.Header.MemberId == m.ID && st.Leader == leader.Leader &&
		st.RaftAppliedIndex+caughtUpEntries >= leader.RaftIndex
}

// followers returns the progress of the other replicas. A voter that has lost its data rejoins as an etcd learner, and
// counts as caught up only after it has been promoted.
func (v *view) followers(p placement) (out []shard.Follower) {
	for _, r := range p.Replicas {
		if m := v.member(r); m != nil && r.ID != p.Self.ID {
			out = append(out, shard.Follower{Replica: r.ID, CaughtUp: v.isCaughtUp(m) && !(r.Voter && m.IsLearner)})
		}
	}
	return out
}

func voters(all []*pb.Member) []*pb.Member {
	return slices.DeleteFunc(slices.Clone(all), func(m *pb.Member) bool { return m.IsLearner })
}

// moveLeader transfers the leadership between two replicas. It fails if the successor is not in the given term.
func moveLeader(ctx context.Context, from replica, term shard.Epoch, to replica) error {
	st, err := statusOf(ctx, to)
	if err != nil {
		return err
	}
	if shard.Epoch(st.RaftTerm) != term {
		return fmt.Errorf("the successor is in term %d, not %d", st.RaftTerm, term)
	}
	_, err = call(ctx, from, requestTimeout, func(c *clientv3.Client) (any, error) {
		return c.MoveLeader(c.Ctx(), st.Header.MemberId)
	})
	return err
}

func statusOf(ctx context.Context, r replica) (*clientv3.StatusResponse, error) {
	return call(ctx, r, statusTimeout, func(c *clientv3.Client) (*clientv3.StatusResponse, error) {
		return c.Status(c.Ctx(), r.ClientURL)
	})
}

// membersOf returns the members as one voter knows them.
func membersOf(ctx context.Context, r replica) ([]*pb.Member, error) {
	resp, err := call(ctx, r, statusTimeout, func(c *clientv3.Client) (*clientv3.MemberListResponse, error) {
		return c.MemberList(c.Ctx(), clientv3.WithSerializable())
	})
	return (*pb.MemberListResponse)(resp).GetMembers(), err
}

// call sends a request to one server. It opens a new connection, because gRPC would delay an existing connection that
// has failed before.
func call[T any](
	ctx context.Context, r replica, timeout time.Duration, f func(*clientv3.Client) (T, error),
) (resp T, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	c, err := clientv3.New(clientv3.Config{
		Endpoints:   []string{r.ClientURL},
		Context:     ctx,
		Logger:      zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithNoProxy()},
	})
	if err != nil {
		return resp, err
	}
	defer c.Close()
	if resp, err = f(c); err != nil {
		err = fmt.Errorf("%s: %w", r.ClientURL, err)
	}
	return resp, err
}
