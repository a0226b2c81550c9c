package selfelecting

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// This file makes the local storage run the member that the descriptor lists for its node.

// Mode is the way in which a storage creates a member. The values are those of shard.StartMode.
type Mode int

// The modes.
const (
	Join Mode = iota
	Bootstrap
	Recover
)

// StartArgs are the arguments of shard.Raft.Start.
type StartArgs struct {
	Cluster, Member uint64
	Mode            Mode
	Voters, Peers   []Peer
	Paused          bool
}

// rejoins paces the replacements of a member that is lost again and again. Each of them copies all data, and may set
// the former data aside.
type rejoins struct {
	count     int
	notBefore base.Instant
}

// LostMember describes a member that cannot continue under its ID.
const LostMember = "the member has lost its log, and joins again under a new ID"

// OnStarted records that the storage runs a member.
func (m *Member) OnStarted(args StartArgs) { m.started = args }

// OnRejoining records that the leader has given the local member a new ID.
func (m *Member) OnRejoining(now base.Instant) {
	if now.Sub(m.rejoins.notBefore) >= rejoinMemory {
		m.rejoins.count = 0
	}
	m.rejoins.notBefore = now.Add(base.Backoff{Min: minRejoinDelay, Max: maxRejoinDelay}.After(m.rejoins.count))
	m.rejoins.count++
}

func (m *Member) runLocalMember(f Facts) Step {
	if !f.isListed() {
		return whileRemoved(f)
	}
	// A volume that is mounted late may bring back a former member. If the database elects it, no leader can grant a
	// new ID until it has stepped down, which is the first part of Discard.
	if f.inCluster() && !f.hasOwnMember() && f.Local.Leader == f.Local.Member {
		return Step{Action: Discard}
	}
	if f.IsLost() {
		if f.Now < m.rejoins.notBefore {
			return Step{Reason: "the member keeps losing its log, so it joins again only after a pause"}
		}
		return Step{Action: Rejoin, Member: f.memberID()}
	}
	args := startArgs(f)
	// A stale descriptor must not recover a member that has joined after that recovery.
	survives := args.Mode == Recover && f.Local != nil && f.Local.Member < args.Member
	switch {
	case f.Local != nil && !f.hasOwnMember() && !survives:
		return Step{Action: Discard}
	case f.hasOwnMember() && f.Running && m.started.equal(args):
		return Step{}
	case args.Mode == Recover && f.Local == nil && !f.Descriptor.Shard.Raft.Empty:
		// The volume may merely be missing. An empty leader would make all other copies give up their data.
		return Step{Reason: "the recovery has chosen this copy, but the database has no log of it; bring its files " +
			"back, or choose again with cairn shard recover " + desc.ShardName(f.Descriptor)}
	}
	for _, p := range args.Voters {
		if p.Endpoint == "" {
			node := base.NodeID(desc.ReplicaOfMember(f.Descriptor, p.Member).NodeId)
			return Step{Reason: fmt.Sprintf("the database's endpoint on %s is unknown", node)}
		}
	}
	return Step{Action: Start, Start: args}
}

// whileRemoved returns the step of a replica that has applied its own removal, and is about to be destroyed.
func whileRemoved(f Facts) Step {
	if f.Local != nil {
		return Step{Action: Discard}
	}
	return Step{Reason: "the replica was removed from its range"}
}

// IsLost reports whether the local member may have forgotten a vote or an entry.
//
// A crash during the first Start leaves open whether the member has ever run. Such a member counts as lost only if the
// cluster has had a leader. Otherwise a power failure could keep a new shard from ever starting.
func (f *Facts) IsLost() bool {
	if !f.isListed() {
		return false
	}
	if f.hasOwnMember() {
		return f.Local.Lost
	}
	return f.Claim.Member == f.memberID() && (f.Claim.Exists || !f.Claim.Creating && hasHadLeader(f.Descriptor))
}

// startArgs derives the arguments of Start from the descriptor. Neither the replicas nor their member IDs change before
// a shard has had a leader, so all its first members bootstrap with the same voters.
func startArgs(f Facts) StartArgs {
	d := f.Descriptor
	own, origin := desc.Replica(d, f.Replica), d.Shard.GetRaft()
	args := StartArgs{Cluster: desc.RaftCluster(d), Member: desc.MemberID(own), Paused: d.Shard.GetPaused()}
	for _, r := range d.Replicas {
		if p := f.peer(r); p.Endpoint != "" {
			args.Peers = append(args.Peers, p)
		}
	}
	switch {
	case hasHadLeader(d), origin.GetAdopted():
	case origin.GetSurvivor() == args.Member:
		args.Mode, args.Voters = Recover, []Peer{f.peer(own)}
	case origin.GetSurvivor() == 0 && shouldVote(own):
		args.Mode = Bootstrap
		for _, r := range d.Replicas {
			if shouldVote(r) {
				args.Voters = append(args.Voters, f.peer(r))
			}
		}
	}
	return args
}

func (a StartArgs) equal(b StartArgs) bool {
	return a.Cluster == b.Cluster && a.Member == b.Member && a.Mode == b.Mode && a.Paused == b.Paused &&
		slices.Equal(a.Peers, b.Peers)
}

// shouldVote reports whether a replica is a voter, and remains one after the swap that may be in progress.
func shouldVote(r *metapb.Replica) bool {
	inNew, _ := desc.Votes(r.GetRole())
	return inNew
}
