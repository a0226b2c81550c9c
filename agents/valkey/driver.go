package valkey

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/gomodule/redigo/redis"
	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// The files in supervisor.Server.Dir.
const (
	configFile   = "valkey.conf"
	socketFile   = "valkey.sock"
	passwordFile = "password" // of agentUser
)

// The files in supervisor.Server.DataDir.
const (
	recordFile   = "cairn.json"
	snapshotFile = "dump.rdb"
)

// checkDisk ends each message about a file that the server cannot write.
const checkDisk = ": check the disk, and the server's log"

// driver implements supervisor.Driver for one Valkey server.
type driver struct {
	machine  *machine
	server   supervisor.Server
	password string
	local    *connection
	record   tasks.Guarded[record]
	load     loadCounter
	follower follower
	refusals refusalWatch
	turn     saveTurn
	layout   journalLayout
	bookmark bookmark                     // as of the latest observation
	loaded   *shard.Position              // the result of placeJournal; nil before the first call
	attempts *tasks.Guarded[syncAttempts] // is passed on to the driver of the next server

	assignment func() (c shard.Copy, leads bool) // may be called only after Lead

	needsRestart atomic.Bool
	voters       atomic.Pointer[string] // that the module has; see setVoters
	spelled      atomic.Pointer[spelledUsers]
	guard        tasks.Guarded[writeGuard]
	members      tasks.Guarded[[]shard.Member] // as of the latest Lead or Follow

	updating        *semaphore.Weighted // guards the fields below
	settings        *settings           // that are in force; nil before the first update
	certificate     *certificate        // likewise
	replicationUser string              // that the server has, or ""
}

// record describes the data of a copy. It is stored beside that data.
type record struct {
	History history `json:"history"`
	journalRecord
	// FromJournal reports that the data was loaded from the append-only file, or from a snapshot that was saved of such
	// data at an orderly stop. Unlike any other data with an unknown replication ID, it is about as recent as the last
	// position.
	FromJournal bool `json:"from_journal,omitempty"`
	// Bookmark was taken when the server began to lead or follow.
	Bookmark bookmark `json:"bookmark,omitzero"`
	// SetAsideAt is the position of the latest snapshot that was set aside.
	SetAsideAt *shard.Position `json:"set_aside_at,omitempty"`
	// Continues names the newest backup of a repository that a restore has taken over. While no other backup follows
	// that one, this copy may write to the repository, although it still belongs to another group.
	Continues string `json:"continues,omitempty"`
	// Shards is the number of shards among which the slots are divided, or 0 without the setting cluster.
	Shards int `json:"shards,omitempty"`
}

// announcement is what a leader stores in its module, for the agents of its followers.
type announcement struct {
	GroupID uint64  `json:"group_id"`
	History history `json:"history"` // ends with the leader's own branch
	// Repository is the content of the leader's repositoryFile. Only a leader lists backups, but each successor must
	// know that there are some.
	Repository string `json:"repository,omitempty"`
	Shards     int    `json:"shards,omitempty"` // see record.Shards
}

func newDriver(m *machine, s supervisor.Server) (*driver, error) {
	path := filepath.Join(s.Dir, passwordFile)
	password, err := readPassword(path)
	if errors.Is(err, fs.ErrNotExist) {
		password = rand.Text()
		_, err = disk.WriteFile(path, password)
	}
	if err != nil {
		return nil, err
	}
	local := connectLocally(filepath.Join(s.Dir, socketFile), password)
	d := &driver{machine: m, server: s, password: password, local: local, updating: semaphore.NewWeighted(1)}
	d.refusals.shard = s.Shard
	d.attempts = new(tasks.Guarded[syncAttempts])
	path = filepath.Join(s.DataDir, recordFile)
	text, err := os.ReadFile(path)
	if err == nil {
		d.record.Update(func(r *record) { err = json.Unmarshal(text, r) })
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("read %s: %w", path, err)
	}
	return d, nil
}

// Command implements supervisor.Driver. appendonly only selects the file that the server loads: Lead and Follow then
// put the operator's value in force.
func (d *driver) Command(orderly bool) (*exec.Cmd, error) {
	s, cfg := d.machine.settings.Load(), &d.machine.cfg
	listening, err := d.listening(s)
	if err != nil {
		return nil, err
	}
	loadsJournal, err := d.chooseFile(orderly)
	if err != nil {
		return nil, err
	}
	directives := slices.Concat(d.machine.modules(cfg.LeaseFile(), fmt.Sprint(d.server.Shard)), listening, []directive{
		{"dir", d.server.DataDir},
		{"unixsocket", d.local.address},
		{"replica-announce-ip", d.server.Host},
		{"replica-announce-port", strconv.Itoa(d.server.Port)},
		{"appendonly", yesOrNo(loadsJournal)},
	})
	if _, ok := s.parameters["bind"]; !ok && len(cfg.VirtualIPs[d.server.Shard]) > 0 {
		directives = append(directives, directive{"bind", "*", "-::*"}) // the address does not exist yet
	} else if !ok {
		directives = append(directives, directive{"bind", d.machine.hostForServer(context.Background(), d.server.Host)})
	}
	path := filepath.Join(d.server.Dir, configFile)
	if _, err := disk.WriteFile(path, s.render(d.password, directives)); err != nil {
		return nil, err
	}
	return exec.Command(cfg.program("valkey-server"), path), nil
}

// Observe implements supervisor.Driver.
func (d *driver) Observe(ctx context.Context) (supervisor.Observation, error) {
	i, err := d.readState(ctx, "replication", "persistence", "memory", "stats", "commandstats", "keyspace",
		"server", "clients", "errorstats")
	if err != nil {
		return supervisor.Observation{}, d.explainBusy(ctx, err)
	}
	if i["loading"] != "0" {
		return supervisor.Observation{}, i.loadingError()
	}
	if err := errors.Join(d.lowerGuardIfDue(ctx, i), d.shareMemory(ctx, i), d.saveInTurn(ctx, i)); err != nil {
		return supervisor.Observation{}, err
	}
	position, known := d.record.Load().History.positionOf(i)
	unplaced := !known && i.hasKeys()
	o := supervisor.Observation{
		Position:     position,
		PositionLost: unplaced && d.record.Load().FromJournal,
		Primary:      i.isPrimary(),
		Streaming:    i.isStreaming(),
		Cloning:      i["master_sync_in_progress"] == "1",
		Acked:        i.acked(),
		Bytes:        int64(i.number("used_memory_dataset")),
		DiskBytes:    int64(i.number("aof_current_size")),
		MemoryBytes:  i.promisedMemory(d.machine.settings.Load()),
		NeedsRestart: d.needsRestart.Load(),
		Requests:     d.load.update(i),
		Traffic:      i.traffic(),
		Fields:       i.fields(),
	}
	if slots, isCluster := d.slots(); isCluster {
		o.Owns = "slots " + slots.String()
	}
	o.Progress = i.progress()
	o.Sending = i.sending(d.machine.settings.Load())
	if obstacle := d.machine.settings.Load().obstacleToPacing(); len(o.Sending.Receivers) > 0 && obstacle != "" {
		o.Conditions = o.Conditions.With("not-paced", shard.Notice,
			"the server sends its data without regard to snapshot_rate, because "+obstacle+": remove that parameter")
	}
	d.follower.observe(i, unplaced, &o)
	if d.follower.loginRefused && !o.Primary {
		o.Conditions = append(o.Conditions, d.machine.settings.Load().describeRefusedPassword())
	}
	d.attempts.Update(func(a *syncAttempts) {
		a.observe(i)
		o.Conditions = append(o.Conditions, a.conditions(d.server.LogFile)...)
	})
	o.Conditions = append(o.Conditions,
		d.refusals.observe(time.Now(), i, d.machine.settings.Load())...)
	if err := d.trackJournal(ctx, i); err != nil {
		o.Conditions = o.Conditions.With("journal", shard.Notice,
			"cannot record the state of the append-only file: "+err.Error()+": check the disk, and the permissions")
	}
	d.bookmark = bookmark{}
	if known {
		d.bookmark = d.bookmarkOf(ctx, i)
		o.Bookmark = d.bookmark.encode()
	} else if o.PositionLost {
		if d.loaded == nil {
			d.loaded = new(d.placeJournal())
		}
		o.Position = *d.loaded
	}
	if o.Primary { // it has missed any change that arrived while it was being promoted, or did not answer
		if err := d.update(ctx); err != nil {
			o.Conditions = o.Conditions.With("settings", shard.Notice,
				fmt.Sprintf("cannot put the settings in force: %v: see %s", err, d.server.LogFile))
		}
	}
	if !d.guard.Load().since.IsZero() {
		const text = "after repeated failovers, the primary delays writes until a replica is online, or for up to "
		o.Conditions = o.Conditions.With("awaits-replica", shard.Notice, text+guardDuringSync.String())
	}
	refusesWithoutSnapshot := d.machine.settings.Load().normal.parameters["stop-writes-on-bgsave-error"] == "yes"
	switch snapshotFailed := i["rdb_last_bgsave_status"] != "ok"; {
	case !o.Primary && d.checkCredentials() != nil:
		o.Fault = d.checkCredentials().Error()
	case i.hasJournal() && i["aof_last_write_status"] != "ok":
		o.Fault = "the server refuses writes, because it cannot write its append-only file: see " + d.server.LogFile
	case snapshotFailed && refusesWithoutSnapshot:
		o.Fault = "the server refuses writes, because it cannot save a snapshot" + d.retryAdvice("bgsave")
	case !o.Primary && i.hasJournal() && d.checkJournal() != nil && i.rewriteFailed():
		o.Fault = errJournalFailed.Error()
	case !o.Primary && i.hasJournal() && d.checkJournal() != nil: // clients would have to wait for it in a hand-over
		o.Fault = errJournalIncomplete.Error()
	case snapshotFailed:
		o.Conditions = o.Conditions.With("snapshot", shard.Notice,
			"the server's last snapshot has failed"+d.retryAdvice("bgsave"))
	case i.hasJournal() && i.rewriteFailed():
		o.Conditions = o.Conditions.With("journal-rewrite", shard.Notice,
			"the last rewrite of the append-only file has failed"+d.retryAdvice("bgrewriteaof"))
	}
	return o, nil
}

// retryAdvice ends a warning about background work that has failed. The server may not try again for hours.
func (d *driver) retryAdvice(command string) string {
	return fmt.Sprintf(": remove the cause that %s names, and run %s",
		d.server.LogFile, cliCommand(d.server.Shard, command))
}

// Detach implements supervisor.Driver. A replica of port 0 refuses clients and new replicas, and keeps its offset.
func (d *driver) Detach(ctx context.Context) error {
	d.follower.source = source{}
	d.follower.wait.isWaiting = false
	_, err := d.local.do(ctx, "REPLICAOF", "127.0.0.1", 0)
	if hasCode(err, "BUSY") {
		return d.explainBusy(ctx, err)
	} else if isReply(err) {
		if i, _ := d.local.info(ctx, "persistence"); i["loading"] == "1" { // without an answer, err stays
			return i.loadingError()
		}
	}
	return err
}

// Lead implements supervisor.Driver. The module holds all clients, including new replicas, until the lease arrives.
func (d *driver) Lead(ctx context.Context, c shard.Copy, at shard.Position) error {
	d.follower.close()
	d.follower.loginRefused = false
	d.follower.growth = growthGuard{}
	d.machine.budget.release(d.server.Shard)
	d.follower.leaderSeen.Update(func(seen *info) { *seen = nil })
	d.setMembers(c.Members)
	if err := d.checkCredentials(); err != nil {
		return err
	}
	if err := errors.Join(d.awaitDurable(ctx), d.setReplicationUser(ctx, replicationUser(c))); err != nil {
		return err
	}
	if err := d.leadSlots(ctx, c); err != nil {
		return err
	}
	if err := d.setVoters(ctx, c); err != nil {
		return err
	}
	before, err := d.restoreBacklog(ctx)
	if err != nil {
		return err
	}
	after, err := d.promote(ctx, c.Epoch, before.hasBacklog())
	if err != nil {
		return err
	}
	own := branch{ID: after["master_replid"], Epoch: c.Epoch, Start: before.number("master_repl_offset"), After: at}
	first := d.bookmarkOf(ctx, after)
	err = d.store(func(r *record) {
		r.History = r.History.extend(at, own)
		r.Bookmark = first
	})
	if err != nil {
		return err
	}
	ancestry := append(d.record.Load().History.ancestry(at), own)
	d.guard.Update(func(g *writeGuard) { g.epoch = c.Epoch })
	d.machine.slotMap.learn(c)
	return d.announce(ctx, &announcement{GroupID: c.GroupID, History: ancestry, Shards: d.record.Load().Shards})
}

// announce stores an announcement in the module, with the present repository. If a is nil, it updates the stored one.
func (d *driver) announce(ctx context.Context, a *announcement) (err error) {
	if err := d.updating.Acquire(ctx, 1); err != nil {
		return err
	}
	defer d.updating.Release(1)
	if a == nil {
		if a, err = readAnnouncement(ctx, d.local); err != nil {
			return err
		}
	}
	a.Repository = knownRepository(d.server.Dir)
	text, err := json.Marshal(a)
	if err != nil {
		return err
	}
	_, err = d.local.do(ctx, "CAIRN.SETHISTORY", text)
	return err
}

// readAnnouncement returns the announcement of a server. It has no history if the server has never led.
func readAnnouncement(ctx context.Context, c *connection) (*announcement, error) {
	a := &announcement{}
	text, err := redis.Bytes(c.do(ctx, "CAIRN.HISTORY"))
	if err == nil && len(text) > 0 {
		err = json.Unmarshal(text, a)
	}
	return a, err
}

// PositionOf implements supervisor.Driver.
func (d *driver) PositionOf(ctx context.Context, member shard.Member) (shard.Position, error) {
	address, err := addressOf(member, d.server.Shard)
	if err != nil {
		return shard.Position{}, err
	}
	peer := d.machine.connect(address, d.machine.peerLogins)
	defer peer.close()
	i, err := peer.info(ctx, "replication")
	if err != nil {
		return shard.Position{}, err
	}
	position, known := d.record.Load().History.positionOf(i)
	if !known {
		return shard.Position{}, errors.New("it does not replicate from this server")
	}
	return position, nil
}

// Close implements supervisor.Driver.
func (d *driver) Close() {
	d.local.close()
	d.follower.close()
}

// checkCredentials returns an error if the agent lacks the password or the certificate that a primary needs. Observe
// reports that as a fault, because every election would otherwise choose the server again, and fail at once.
func (d *driver) checkCredentials() error {
	switch {
	case d.machine.settings.Load().password == "" && len(d.members.Load()) > 1:
		return errNoPassword
	case d.machine.awaitsFirstDocument.Load():
		return errNoCertificate
	}
	return nil
}

// restoreBacklog gives a server that has loaded a snapshot with a position its backlog, and returns its state.
func (d *driver) restoreBacklog(ctx context.Context) (info, error) {
	i, err := d.local.info(ctx, "replication")
	if _, known := d.record.Load().History.positionOf(i); err != nil || !known || i.hasBacklog() {
		return i, err
	}
	if err := d.resumeAs(ctx, i, i["master_replid"]); err != nil {
		return nil, err
	}
	return d.local.info(ctx, "replication")
}

// promote makes the server a primary with a backlog, and returns its state.
//
// A server has no backlog before its first replica or primary. Until then it counts no offsets, and the first replica
// changes its replication ID. So in that case, the agent asks for an empty copy in the same packet as the promotion.
func (d *driver) promote(ctx context.Context, e shard.Epoch, hasBacklog bool) (i info, _ error) {
	ctx, cancel := context.WithTimeout(ctx, promoteTimeout)
	defer cancel()
	if hasBacklog {
		if _, err := d.local.do(ctx, "CAIRN.LEAD", uint64(e)); err != nil {
			return nil, err
		}
	} else {
		replica, _, err := d.local.dial(ctx)
		if err != nil {
			return nil, err
		}
		defer replica.Close()
		err = errors.Join(
			replica.Send("CLIENT", "REPLY", "OFF"), // PSYNC fails if a reply is pending
			replica.Send("REPLCONF", "capa", "eof", "rdb-only", 1, "rdb-filter-only", ""),
			replica.Send("CAIRN.LEAD", uint64(e)),
			replica.Send("PSYNC", "?", -1),
			replica.Flush())
		if err != nil {
			return nil, err
		}
	}
	err := tasks.Poll(ctx, func() (_ bool, err error) {
		i, err = d.local.info(ctx, "replication", "persistence")
		return i.isPrimary() && i.hasBacklog(), err
	})
	return i, err
}

// setReplicationUser lets only one user replicate from the server, or none if name is empty. It disconnects the
// replicas of all earlier epochs.
func (d *driver) setReplicationUser(ctx context.Context, name string) error {
	if err := d.updating.Acquire(ctx, 1); err != nil {
		return err
	}
	defer d.updating.Release(1)
	users, err := redis.Strings(d.local.do(ctx, "ACL", "USERS"))
	if err != nil {
		return err
	}
	d.replicationUser = name
	for _, user := range users {
		if isReplicationUser(user) {
			_, failed := d.local.do(ctx, "ACL", "DELUSER", user)
			err = errors.Join(err, failed)
		}
	}
	if err != nil || name == "" {
		return err
	}
	return d.admitReplicas(ctx, d.machine.settings.Load())
}

// admitReplicas creates the replication user, or changes its password. The caller holds d.updating.
func (d *driver) admitReplicas(ctx context.Context, s *settings) error {
	rules := append(passwordRules(s.password), "on", "+psync", "+replconf", "+ping")
	_, err := d.local.do(ctx, "ACL", redis.Args{"SETUSER", d.replicationUser, "reset"}.AddFlat(rules)...)
	return err
}

// store changes the record durably.
func (d *driver) store(change func(*record)) error {
	next := d.record.Load()
	change(&next)
	text, err := json.MarshalIndent(next, "", "  ")
	if err != nil {
		return err
	}
	if _, err := disk.WriteFile(filepath.Join(d.server.DataDir, recordFile), string(text)+"\n"); err != nil {
		return err
	}
	d.record.Update(func(r *record) { *r = next })
	return nil
}

// listening is machine.listening for this server. A replica of a foreign primary trusts that primary's CA instead.
func (d *driver) listening(s *settings) ([]directive, error) {
	all, err := d.machine.listening(s.TLS, d.server.Port)
	for _, line := range all {
		if line[0] == "tls-ca-cert-file" && d.follower.trustsUpstream.Load() {
			line[1] = d.machine.cfg.UpstreamCAFile
		}
	}
	return all, err
}

// loadCounter counts the keys that clients have read or changed. The count of commands would include those of the agent
// and the replicas.
type loadCounter struct{ changes, unsaved uint64 }

func (c *loadCounter) update(i info) uint64 {
	unsaved := i.number("rdb_changes_since_last_save")
	c.changes += unsaved - min(c.unsaved, unsaved)
	c.unsaved = unsaved
	return c.changes + i.number("keyspace_hits") + i.number("keyspace_misses")
}

// addressOf returns the HOST:PORT of a member's server.
func addressOf(member shard.Member, id shard.ID) (string, error) {
	host, port, err := supervisor.Address(member.Endpoint, id)
	return net.JoinHostPort(host, strconv.Itoa(port)), err
}
