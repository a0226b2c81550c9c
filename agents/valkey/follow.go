package valkey

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// follower is the state of a driver whose server follows.
type follower struct {
	unplaced bool        // the server has data whose replication ID is unknown
	leader   *connection // to the leader or the foreign primary; nil before the first Follow
	source   source      // from which the server replicates; zero if it is detached
	target   string      // the address that the server was given for source
	seen     info        // the server's latest state
	saving   tasks.Pacer
	wait     syncWait
	growth   growthGuard

	repository string // the latest announcement.Repository that was stored

	leaderSeen    tasks.Guarded[info] // the latest detailed answer of a leader; never changed in place
	leaderSeenAt  time.Time           // of leaderSeen
	loginRefused  bool                // by the latest leader that has answered
	triedPassword string              // of the latest login at a leader

	upstream       upstreamState
	unreadable     error       // the result of checkFormat for the foreign primary
	lockedOut      bool        // see replicateOnce
	trustsUpstream atomic.Bool // the server has the CA of the foreign primary
}

// source is a primary, and the way in which the server logs in to it.
type source struct {
	address, user, password string
	tls                     bool
}

// upstreamState is what the agent knows about a foreign primary.
type upstreamState int

const (
	noUpstream       upstreamState = iota
	upstreamRunning                // it may accept writes
	upstreamSilent                 // it does not answer, and may have accepted writes that the copy lacks
	upstreamRetiring               // it accepts no more writes, and the copy lacks some
	upstreamRetired                // it accepts no more writes, and the copy has them all
)

// Follow implements supervisor.Driver.
func (d *driver) Follow(ctx context.Context, c shard.Copy, at shard.Position) (shard.Position, error) {
	d.setMembers(c.Members)
	if c.Mode.Upstream != "" {
		return d.followUpstream(ctx, c, at)
	}
	asking, cancel := context.WithTimeout(ctx, peerTimeout)
	defer cancel()
	f := &d.follower
	f.upstream = noUpstream
	f.unreadable = nil
	address, err := addressOf(c.Leader, c.ID)
	if err != nil {
		return shard.Position{}, err
	}
	if err := d.update(asking); err != nil {
		return shard.Position{}, err
	}
	sections := []any{"replication"}
	needsDetails := !f.seen.isStreaming() || time.Since(f.leaderSeenAt) >= leaderDetailsInterval
	if needsDetails {
		sections = append(sections, "persistence", "memory", "modules")
	}
	leader, err := d.connectTo(address, d.machine.peerLogins).info(asking, sections...)
	f.wait.update(leader, net.JoinHostPort(d.server.Host, strconv.Itoa(d.server.Port)))
	password := d.machine.settings.Load().password
	f.loginRefused = hasCode(err, "WRONGPASS") || err != nil && f.loginRefused && password == f.triedPassword
	f.triedPassword = password
	if err != nil {
		return shard.Position{}, fmt.Errorf("ask %s: %w", address, err)
	}
	if !leader.isPrimary() {
		return shard.Position{}, fmt.Errorf("%s is not a primary", address)
	}
	if needsDetails {
		f.leaderSeen.Update(func(seen *info) { *seen = leader })
		f.leaderSeenAt = time.Now()
	}
	want := source{address: address, user: replicationUser(c), password: d.machine.settings.Load().password}
	want.tls, err = f.expectsTLS(asking, d.machine.settings.Load().TLS)
	if err != nil {
		return shard.Position{}, fmt.Errorf("ask %s: %w", address, err)
	}
	if err := d.stopIfMemoryIsShort(ctx); err != nil {
		return shard.Position{}, err
	}
	if isPaused, err := d.pauseAfterFailures(ctx, want); isPaused {
		position, _ := d.record.Load().History.positionOf(leader)
		return position, err
	}
	if b, _ := d.record.Load().History.withID(leader["master_replid"]); b.Epoch != c.Epoch || f.source != want {
		announced, err := f.readLeader(asking, c, leader)
		if err != nil {
			return shard.Position{}, fmt.Errorf("ask %s: %w", address, err)
		}
		if err := d.useSlots(asking, c, announced.Shards); err != nil {
			return shard.Position{}, err
		}
		d.machine.slotMap.learn(c)
		theirs := announced.History
		// Without a position, the data may go beyond at. That matters only if its leader has been replaced.
		if !theirs.includes(at) || f.unplaced && at.Epoch != c.Epoch {
			if err := d.setAside(ctx, at); err != nil {
				return shard.Position{}, err
			}
		}
		if err := d.adoptID(ctx, at, leader, theirs); err != nil {
			return shard.Position{}, err
		}
		first := bookmarkFor(d.bookmark, f.seen, at, leader, theirs)
		if err := d.replicate(ctx, want, at, first, theirs...); err != nil {
			return shard.Position{}, err
		}
	}
	if !f.seen.isStreaming() && !f.wait.isWaiting && f.seen["master_sync_in_progress"] != "1" {
		if err := d.redirect(asking); err != nil {
			return shard.Position{}, err
		}
	}
	d.learnRepository(asking, c)
	position, _ := d.record.Load().History.positionOf(leader)
	if f.seen.isStreaming() && d.record.Load().SetAsideAt != nil { // later data may have the same position, or none
		return position, d.store(func(r *record) { r.SetAsideAt = nil })
	}
	return position, nil
}

// learnRepository stores the repository in which the leader knows of backups. After a failure, the next Follow tries
// again.
func (d *driver) learnRepository(ctx context.Context, c shard.Copy) {
	if d.machine.cfg.Backup == nil {
		return
	}
	f := &d.follower
	a, err := readAnnouncement(ctx, f.leader)
	if err != nil || a.GroupID != c.GroupID || a.Repository == "" || a.Repository == f.repository {
		return
	}
	if _, err := disk.WriteFile(filepath.Join(d.server.Dir, repositoryFile), a.Repository); err == nil {
		f.repository = a.Repository
	}
}

// adoptID gives a detached server the leader's replication ID, if only its own ID keeps it from continuing.
func (d *driver) adoptID(ctx context.Context, at shard.Position, leader info, theirs history) error {
	f, own := &d.follower, theirs[len(theirs)-1]
	if f.source != (source{}) || !d.record.Load().History.lacksOnlyID(f.seen, leader, own) {
		return nil
	}
	if err := errors.Join(d.learn(at, theirs...), d.setReplicationUser(ctx, "")); err != nil {
		return err
	}
	return d.resumeAs(ctx, f.seen, own.ID)
}

// followUpstream is Follow for a foreign primary. Valkey's log has no record of a shutdown. Instead, an operator
// retires the primary in the way of Detach, after which its offset is final.
func (d *driver) followUpstream(ctx context.Context, c shard.Copy, at shard.Position) (shard.Position, error) {
	if d.machine.settings.Load().Cluster {
		return shard.Position{}, tasks.AsRefusal(errClusterCannotFollow)
	}
	f, l := &d.follower, d.machine.upstream
	f.upstream = cmp.Or(f.upstream, upstreamRunning)
	asking, cancel := context.WithTimeout(ctx, peerTimeout)
	defer cancel()
	if err := d.update(asking); err != nil {
		return shard.Position{}, err
	}
	logins := func() ([]login, error) { return []login{l}, nil }
	primary, err := d.connectTo(c.Mode.Upstream, logins).info(asking, "replication", "server")
	_, unreachable := errors.AsType[*net.OpError](err)
	switch {
	case unreachable || errors.Is(err, context.DeadlineExceeded):
		if f.upstream != upstreamRetired {
			f.upstream = upstreamSilent
		}
		return shard.Position{}, fmt.Errorf("ask %s: %w", c.Mode.Upstream, err)
	case err != nil:
		f.upstream = upstreamRunning
		return shard.Position{}, fmt.Errorf("ask %s: %w: check the keys that start with upstream_",
			c.Mode.Upstream, err)
	case primary["master_port"] == "0":
		f.upstream = upstreamRetiring
		if primary["master_replid"] == f.seen["master_replid"] && primary.offset() == f.seen.offset() {
			f.upstream = upstreamRetired
		}
		return shard.Position{}, fmt.Errorf("%s has been retired: run cairn shard promote", c.Mode.Upstream)
	}
	f.upstream = upstreamRunning
	want := source{address: c.Mode.Upstream, user: l.user, password: l.password, tls: l.tls != nil}
	if want.tls && d.machine.certificate.Load() == nil {
		return shard.Position{}, fmt.Errorf("upstream_ca_file: %w", errNoCertificate)
	}
	f.unreadable = checkFormat(primary, d.machine.settings.Load())
	if isPaused, err := d.pauseAfterFailures(ctx, want); isPaused {
		position, _ := d.record.Load().History.positionOf(primary)
		return position, err
	}
	foreign := branch{ID: primary["master_replid"], Epoch: c.Epoch}
	if err := d.replicateOnce(ctx, want, at, foreign); err != nil {
		return shard.Position{}, err
	}
	if !primary.isPrimary() {
		return shard.Position{}, fmt.Errorf("%s has become a replica of %s", c.Mode.Upstream, primary.primary())
	}
	position, _ := d.record.Load().History.positionOf(primary)
	return position, nil
}

// replicateOnce is replicate for a foreign primary, which has no user for each epoch. Once the link is up, the server
// gets a login that cannot work, so that it reconnects only through this method. Otherwise a primary that has restarted
// empty would wipe the copy before the agent could save it.
func (d *driver) replicateOnce(ctx context.Context, from source, at shard.Position, foreign branch) error {
	f := &d.follower
	_, known := d.record.Load().History.withID(foreign.ID)
	switch {
	case !known && at != (shard.Position{}):
		if err := d.setAside(ctx, at); err != nil {
			return err
		}
	case !known, f.source != from, f.lockedOut && !f.seen.isStreaming():
	case f.lockedOut || !f.seen.isStreaming():
		return nil
	default:
		ctx, cancel := context.WithTimeout(ctx, updateTimeout)
		defer cancel()
		_, err := d.local.do(ctx, "CONFIG", "SET", "primaryuser", agentUser+"-waits", "primaryauth", "for the agent")
		f.lockedOut = err == nil
		return err
	}
	f.lockedOut = false
	return d.replicate(ctx, from, at, bookmark{}, foreign)
}

// learn stores further branches. Without them, the position of a server that adopts their ID would be unknown.
func (d *driver) learn(at shard.Position, more ...branch) error {
	return d.store(func(r *record) { r.History = r.History.extend(at, more...) })
}

// replicate connects the server to a primary with the given branches. The server adopts their ID at once.
// first becomes record.Bookmark.
func (d *driver) replicate(
	ctx context.Context, from source, at shard.Position, first bookmark, theirs ...branch,
) error {
	ctx, cancel := context.WithTimeout(ctx, updateTimeout)
	defer cancel()
	err := d.store(func(r *record) {
		r.History = r.History.extend(at, theirs...)
		r.Bookmark = first
	})
	if err != nil {
		return err
	}
	if err := d.setReplicationUser(ctx, ""); err != nil {
		return err
	}
	if trusts := from.tls && d.follower.upstream != noUpstream; d.follower.trustsUpstream.Swap(trusts) != trusts {
		if err := d.updateListener(ctx, d.machine.settings.Load()); err != nil {
			d.follower.trustsUpstream.Store(!trusts)
			return err
		}
	}
	_, err = d.local.do(ctx, "CONFIG", "SET",
		"primaryuser", from.user, "primaryauth", from.password, "tls-replication", yesOrNo(from.tls))
	if err != nil {
		return err
	}
	if err := d.pointTo(ctx, from.address, "" /* unlessTarget */); err != nil {
		return err
	}
	d.server.Log.Info("replicating", "primary", from.address, "offset", at.Offset)
	d.follower.source = from
	return nil
}

// setAside saves a snapshot of a server that has writes which its leader lacks. The full copy would discard them.
func (d *driver) setAside(ctx context.Context, at shard.Position) error {
	saved := d.record.Load().SetAsideAt
	if d.machine.settings.Load().Diverged == divergedDiscard || saved != nil && *saved == at {
		return nil
	}
	const advice = "the server has writes that its leader lacks, and cannot save them: " +
		"make room on its disk, or set diverged: discard"
	if d.follower.saving.IsWaiting() {
		return errors.New(advice)
	}
	what := fmt.Sprintf("a snapshot at %d:%d, with writes that the leader may lack", at.Epoch, at.Offset)
	err := d.server.SetAside(what, func(dir string) error {
		if err := d.saveSnapshot(ctx); err != nil {
			return err
		}
		from, to := filepath.Join(d.server.DataDir, snapshotFile), filepath.Join(dir, snapshotFile)
		if os.Link(from, to) == nil { // the server never changes a snapshot, but replaces it
			return nil
		}
		return disk.CopyFile(from, to) // the data directory may be a mount point
	})
	if err != nil {
		if ctx.Err() == nil {
			d.follower.saving.Extend()
		}
		return fmt.Errorf("%s: %w", advice, err)
	}
	return d.store(func(r *record) { r.SetAsideAt = &at })
}

// saveSnapshot saves the data in the background, so that the server continues to answer, and waits for the result.
func (d *driver) saveSnapshot(ctx context.Context) error {
	var i info
	kind := "awaiting-fork" // the progress of each kind counts separately
	isIdle := func() (_ bool, err error) {
		i, err = d.local.info(ctx, "persistence")
		d.server.Report(kind, "the server saves the writes that its leader lacks", i.childProgress())
		return i["rdb_bgsave_in_progress"] == "0" && i["aof_rewrite_in_progress"] == "0", err
	}
	if err := tasks.Poll(ctx, isIdle); err != nil {
		return err
	}
	kind = "saving"
	if _, err := d.local.do(ctx, "BGSAVE"); err != nil {
		return err
	}
	if err := tasks.Poll(ctx, isIdle); err != nil {
		return err
	}
	if i["rdb_last_bgsave_status"] != "ok" || i["rdb_changes_since_last_save"] != "0" {
		return errors.New("the snapshot has failed")
	}
	return nil
}

// observe records the server's state, and adds what is known about its primary to o.
func (f *follower) observe(i info, unplaced bool, o *supervisor.Observation) {
	f.seen = i
	f.unplaced = unplaced
	if i.primary() != f.target { // it was changed by hand
		f.source = source{}
	}
	f.wait.describe(o)
	o.Conditions = append(o.Conditions, f.growth.conditions()...)
	if f.unreadable != nil {
		o.Conditions = append(o.Conditions, shard.Condition{
			Kind:   "format",
			Text:   f.unreadable.Error(),
			Remedy: "drop the group, create it without --follow, and copy the keys with commands",
			Effect: shard.Unfit,
		})
	}
	o.Upstream.Running = f.upstream == upstreamRunning
	o.Upstream.ShutDown = f.upstream == upstreamRetired
}

// describeRefusedPassword returns the condition of a follower whose agent cannot log in at the primary.
func (s *settings) describeRefusedPassword() shard.Condition {
	c := shard.Condition{
		Kind:   "password",
		Text:   "the primary refuses the password of this agent",
		Remedy: "give all agents the same password_file and restart them, or declare agent_password",
		Effect: shard.Unfit,
	}
	if s.AgentPassword != "" {
		c.Remedy = "run cairn-valkey reload on the primary's machine, which restores the declared agent_password"
	}
	return c
}

func (d *driver) connectTo(address string, logins func() ([]login, error)) *connection {
	f := &d.follower
	if f.leader != nil && f.leader.address != address {
		f.close()
	}
	if f.leader == nil {
		f.leader = d.machine.connect(address, logins)
	}
	return f.leader
}

// expectsTLS reports whether the server must use TLS when it connects to the leader.
func (f *follower) expectsTLS(ctx context.Context, mode TLSMode) (bool, error) {
	if mode == TLSOff || mode == TLSOn {
		return mode == TLSOn, nil
	}
	return f.leader.reconnect(ctx) // an open connection outlasts a change of the leader's mode
}

// readLeader returns the announcement of the leader, whose state is i. It fails unless that server leads at c.Epoch.
func (f *follower) readLeader(ctx context.Context, c shard.Copy, i info) (*announcement, error) {
	a, err := readAnnouncement(ctx, f.leader)
	if err != nil {
		return nil, err
	}
	if a.GroupID == c.GroupID && len(a.History) > 0 {
		if last := a.History[len(a.History)-1]; last.Epoch == c.Epoch && last.ID == i["master_replid"] {
			return a, nil
		}
	}
	return nil, fmt.Errorf("it does not lead at epoch %d", c.Epoch)
}

func (f *follower) close() {
	if f.leader != nil {
		f.leader.close()
	}
	f.leader = nil
	f.unreadable = nil
	f.upstream = noUpstream
}
