package shards

import (
	"context"
	"errors"
	"fmt"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/internal/stall"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/selfelecting"
)

// retirement gives up the local member of a database that runs Raft itself. It does so only with the consent of the
// shard's leader, whose side is member.retire.
type retirement struct {
	copy  *copyState
	claim *claim
}

var errForeignMember = errors.New("stop the database, and move that data away")

// ask asks the leader that a descriptor names to retire a member.
func (re *retirement) ask(ctx context.Context, d *metapb.RangeDescriptor, r selfelecting.Retirement) error {
	c := re.copy
	node := base.NodeID(d.ShardLeader.GetNodeId())
	if node == 0 || node == c.host.node {
		return errors.New("no other copy leads")
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	req := &nodepb.RetireMemberRequest{RangeId: uint64(c.id), Cluster: r.Cluster, Member: r.Member, Lost: r.Lost}
	_, err := nodepb.NewShardsClient(c.host.router.Conn(node)).RetireMember(ctx, req)
	return err
}

// dispose deletes the member that the storage has, or sets it aside. It fails until the removal of that member has
// committed, unless the group was dropped. The claim is locked.
func (re *retirement) dispose(ctx context.Context) (kept bool, _ error) {
	c := re.copy
	raft, err := c.group.requireRaft()
	if err != nil || re.claim.stored() == nil {
		return false, err
	}
	st, err := c.group.members.readOne(ctx, c.shard)
	if err != nil {
		return false, err
	}
	if st == nil { // a crash may have left files behind
		if err := re.retireUnconfirmed(ctx); err != nil {
			return false, err
		}
		return false, stall.Explain(ctx, raft.Delete(ctx, c.shard))
	}
	d, err := c.readDescriptor(ctx)
	if err == nil && d != nil {
		c.group.members.stepDown(ctx, d, st)
		err = re.ask(ctx, d, selfelecting.Retirement{Cluster: st.Cluster, Member: st.Member})
	}
	if err != nil {
		return false, keptError(st.Member, err)
	}
	_, keeperErr := c.group.keeper()
	if keeperErr != nil && !errors.Is(keeperErr, errNoKeeper) {
		return false, keeperErr
	}
	c.mu.Lock()
	c.started = false // the member is about to stop, which is no failure
	c.mu.Unlock()
	disposal, reason := selfelecting.Dispose(d, statusFacts(st), re.claim.stored().MemberId, keeperErr == nil)
	switch disposal {
	case selfelecting.Leave:
		return true, fmt.Errorf("the storage has data of another cluster, and %s: %w", reason, errForeignMember)
	case selfelecting.SetAside:
		if err := c.setAside(ctx, c.shard, nil /* note */, reason); err != nil {
			return false, err
		}
	}
	return disposal == selfelecting.SetAside, stall.Explain(ctx, raft.Delete(ctx, c.shard))
}

// retireUnconfirmed gets the leader's consent for a member whose Start has an unknown outcome. That call may still
// create the member, although the storage does not list it yet. The claim is locked.
func (re *retirement) retireUnconfirmed(ctx context.Context) error {
	claimed := re.claim.stored()
	if claimed.MemberId == 0 || claimed.MemberExists {
		return nil
	}
	d, err := re.copy.readDescriptor(ctx)
	if err == nil && d != nil {
		err = re.ask(ctx, d, selfelecting.Retirement{Cluster: desc.RaftCluster(d), Member: claimed.MemberId})
	}
	if err != nil {
		return keptError(claimed.MemberId, err)
	}
	return nil
}

func keptError(member uint64, cause error) error {
	return fmt.Errorf("member %d is kept until its removal has committed: %s", member, reasonOf(cause))
}
