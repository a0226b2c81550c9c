package maintenance

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"filippo.io/age"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/kv/snapfile"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
)

// RestoreConfig configures Restore.
type RestoreConfig struct {
	File string
	Dir  string // directory of the new store; must be absent or empty
	// Identities decrypt a complete snapshot.
	Identities []age.Identity
	// CreateKeys creates the keys of a secure node in the directory of its store, and returns the public seal key. It
	// is required for the complete snapshot of a secure cluster.
	CreateKeys func(dir string) (sealKey []byte, _ error)
	// BumpRevision is added to the last revision of each keyspace in the file. New revisions then differ from those
	// that clients of the original cluster saw after the snapshot. MarkCompacted marks all earlier revisions as
	// compacted, so that a watch from one of them fails instead of missing events. Both work as in etcdutl, with one
	// exception. The revisions of a sharded or converted keyspace are timestamps, so a bump raises them at least to the
	// current time. A complete snapshot is always restored with both, and with a bump that no cluster has outrun.
	BumpRevision  int64
	MarkCompacted bool
	UnixMicros    func() int64 // wall clock; default: the machine's
	Logger        *slog.Logger
}

// EnsureDefaults sets fields that are zero.
func (c *RestoreConfig) EnsureDefaults() {
	if c.UnixMicros == nil {
		c.UnixMicros = func() int64 { return time.Now().UnixMicro() }
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
}

// Validate returns all problems, joined.
func (c *RestoreConfig) Validate() error {
	var errs []error
	if c.File == "" || c.Dir == "" {
		errs = append(errs, errors.New("missing snapshot file or store directory"))
	}
	if c.BumpRevision < 0 || c.BumpRevision > math.MaxInt64/2 {
		errs = append(errs, fmt.Errorf("invalid revision bump %d", c.BumpRevision))
	}
	if c.BumpRevision > 0 && !c.MarkCompacted {
		errs = append(errs,
			errors.New("--bump-revision requires --mark-compacted, because watches would otherwise miss the gap"))
	}
	return errors.Join(errs...)
}

// Restored describes the new cluster.
type Restored struct {
	ClusterID uint64
	File      *Contents
	// Ahead lists the sharded keyspaces whose revision was ahead of the clock, so that only BumpRevision raised it.
	Ahead []string
}

// Restore creates the store of a new cluster's first node. It reads the file twice, and creates nothing from a damaged
// file. A crash leaves no store, only a work directory next to cfg.Dir.
func Restore(cfg RestoreConfig) (*Restored, error) {
	cfg.EnsureDefaults()
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if err := checkAbsent(cfg.Dir); err != nil {
		return nil, err
	}
	contents, err := Inspect(cfg.File, cfg.Identities...)
	if err != nil {
		return nil, err
	}
	if contents.IsComplete() {
		if err := cfg.skipUsedRevisions(contents.Beginning); err != nil {
			return nil, err
		}
	}
	work := filepath.Clean(cfg.Dir) + ".restoring"
	if err := os.MkdirAll(filepath.Dir(work), 0o755); err != nil {
		return nil, err
	}
	mode := fs.FileMode(0o755)
	if empty, err := os.Stat(cfg.Dir); err == nil { // the finished store replaces the empty directory
		mode = empty.Mode().Perm()
		if err := syscall.Rmdir(cfg.Dir); err != nil {
			return nil, &base.Refused{
				For:     base.RefusedState,
				Reason:  fmt.Sprintf("cannot replace %s, which may be a mount point or a link: %v", cfg.Dir, err),
				Instead: "restore into a new directory, such as " + filepath.Join(cfg.Dir, "store"),
			}
		}
	}
	if err := os.Mkdir(work, mode); errors.Is(err, fs.ErrExist) {
		return nil, &base.Refused{
			For:     base.RefusedState,
			Reason:  work + " already exists, because a restore is running or was interrupted",
			Instead: "if none is running, delete it",
		}
	} else if err != nil {
		return nil, err
	}
	defer os.RemoveAll(work) // already renamed on success
	restored, err := writeStore(&cfg, work, contents)
	if err != nil {
		return nil, err
	}
	return restored, PlaceSnapshot(work, cfg.Dir)
}

// skipUsedRevisions keeps fencing tokens from going backwards. It skips one revision for each microsecond since the
// snapshot, which is more than any cluster writes. So a later restore of the same snapshot also starts above an earlier
// one.
func (c *RestoreConfig) skipUsedRevisions(b *kvpb.Beginning) error {
	elapsed := c.UnixMicros() - b.TakenUnixMicros
	if elapsed < -restoreClockMargin.Microseconds() {
		return &base.Refused{
			For:     base.RefusedState,
			Reason:  "this machine's clock is behind the time of the snapshot, so revisions could be used twice",
			Instead: "correct the clock",
		}
	}
	c.BumpRevision = max(c.BumpRevision, max(elapsed, 0)+restoreClockMargin.Microseconds())
	c.MarkCompacted = true
	return nil
}

// checkAbsent returns an error if dir has any contents.
func checkAbsent(dir string) error {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err == nil && len(entries) > 0 {
		err = &base.Refused{
			For:     base.RefusedState,
			Reason:  dir + " is not empty and may be the store of a node",
			Instead: "use a new directory",
		}
	}
	return err
}

// PlaceSnapshot renames a finished file or directory to its final path, durably. It may replace a file.
func PlaceSnapshot(work, path string) error {
	if err := os.Rename(work, filepath.Clean(path)); err != nil {
		return err
	}
	return platform.SyncDir(filepath.Dir(filepath.Clean(path)))
}

// writeStore fills a new store in dir from the snapshot file. The identity, which makes the store valid, is written
// last.
func writeStore(cfg *RestoreConfig, dir string, contents *Contents) (_ *Restored, err error) {
	eng, err := engine.OpenPebble(engine.PebbleConfig{
		Dir:        dir,
		CacheBytes: engine.BlockCacheBytes,
		Logger:     cfg.Logger,
		OnFatal:    func(error) {},
	})
	if err != nil {
		return nil, err
	}
	defer func() {
		if cerr := eng.Close(); err == nil {
			err = cerr
		}
	}()
	id, _, err := store.OpenIdentity(eng)
	if err != nil {
		return nil, err
	}
	id.ClusterId, id.NodeId = store.RandomID(), sysrecords.FounderID
	id.ClusterCreatedUnixMicros = contents.Beginning.ClusterCreatedUnixMicros
	r := &restorer{cfg: cfg, eng: eng, id: id, contents: contents, lastID: base.FirstFreeID - 1}
	visitor := &snapfile.Visitor{Keyspace: r.keyspace, Leases: r.leases, Version: r.version, KeyspaceEnd: r.endKeyspace}
	err = readSnapshot(cfg.File, cfg.Identities, func(file io.Reader) error {
		_, err := snapfile.Read(file, visitor)
		return err
	})
	if err != nil {
		return nil, err
	}
	records, err := r.sysRecords(dir)
	if err != nil {
		return nil, err
	}
	return &Restored{ClusterID: id.ClusterId, File: contents, Ahead: r.ahead}, r.finish(records)
}

// restorer writes the contents of a file to a store.
type restorer struct {
	cfg      *RestoreConfig
	eng      engine.Engine
	id       *metapb.StoreIdentity
	contents *Contents
	lastID   uint64 // highest keyspace id

	keyspaceID base.KeyspaceID
	current    *kvpb.Keyspace
	maxGrant   int64 // highest grant revision of a lease in this keyspace
	batch      engine.Batch
	key        []byte // scratch

	hasLastKey bool // a key of the current keyspace was read
	lastKey    []byte
	lastLease  int64 // lease checked last
	ranges     []store.NewRange
	keyspaces  []*metapb.KeyspaceRecord
	ahead      []string // see Restored.Ahead
}

func (r *restorer) keyspace(k *kvpb.Keyspace) error {
	r.current, r.keyspaceID = k, base.KeyspaceDefault
	r.maxGrant, r.hasLastKey, r.lastLease = 0, false, 0
	if k.Name == base.KeyspaceDefault.String() {
		return nil
	}
	if err := sysrecords.CheckKeyspaceName(k.Name); err != nil {
		return err
	}
	r.keyspaceID = base.KeyspaceID(k.KeyspaceId)
	if err := r.checkID(k); err != nil {
		return err
	}
	rangeID := base.RangeID(base.FirstFreeID + len(r.keyspaces))
	for _, rec := range r.contents.keyspaceRecords { // shard groups keep the IDs of their ranges, so all keyspaces do
		if rec.KeyspaceId == k.KeyspaceId {
			rangeID = base.RangeID(rec.First.GetRangeId())
		}
	}
	r.keyspaces = append(r.keyspaces, &metapb.KeyspaceRecord{
		KeyspaceId:        uint64(r.keyspaceID),
		Name:              k.Name,
		Single:            k.Single,
		State:             metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE,
		First:             store.FirstDescriptor(rangeID, r.keyspaceID, base.NodeID(r.id.NodeId)),
		CreatedUnixMicros: r.cfg.UnixMicros(),
	})
	return nil
}

// checkID validates a keyspace's id. Keyspaces keep their ids, because clients that hash their data may depend on the
// ids.
func (r *restorer) checkID(k *kvpb.Keyspace) error {
	number := r.keyspaceID.Number()
	if number < base.FirstFreeID || r.keyspaceID.Single() != k.Single ||
		slices.ContainsFunc(r.keyspaces, func(m *metapb.KeyspaceRecord) bool { return m.KeyspaceId == k.KeyspaceId }) {
		return fmt.Errorf("keyspace %s has the invalid or duplicate id %x", k.Name, k.KeyspaceId)
	}
	r.lastID = max(r.lastID, number)
	return nil
}

// rangeID returns the keyspace's only range.
func (r *restorer) rangeID() base.RangeID {
	if r.keyspaceID == base.KeyspaceDefault {
		return base.RangeDefault
	}
	return base.RangeID(r.keyspaces[len(r.keyspaces)-1].First.RangeId)
}

// leases writes leases to the keyspace's only range. It clears their spans, because that range holds all their keys.
func (r *restorer) leases(l *kvpb.Leases) error {
	for _, rec := range l.Leases {
		rec.Spans = nil
		if err := r.writeLease(rec); err != nil {
			return err
		}
	}
	return r.commit() // attachKey reads the leases from the engine
}

func (r *restorer) writeLease(rec *kvpb.LeaseRecord) error {
	raw, err := proto.Marshal(rec)
	if err != nil {
		return err
	}
	r.maxGrant = max(r.maxGrant, rec.GrantedRevision)
	return r.set(keys.RangeLease(r.rangeID(), rec.Id), raw)
}

func (r *restorer) version(v *snapfile.Version, rec *eval.Record) error {
	newest := !r.hasLastKey || !bytes.Equal(v.Key, r.lastKey)
	if newest {
		r.hasLastKey, r.lastKey = true, append(r.lastKey[:0], v.Key...)
	}
	if newest && rec.Lease != 0 {
		if err := r.attachKey(rec.Lease, v.Key); err != nil {
			return err
		}
	}
	r.key = keys.Data(r.key[:0], r.keyspaceID, v.Key, v.Revision)
	return r.set(r.key, v.Record)
}

// attachKey attaches a key to its lease. A lease missing in the file was revoked after the keyspace's revision: it is
// written as ending, so that the new cluster deletes it with its keys.
func (r *restorer) attachKey(id int64, key []byte) error {
	if err := r.set(keys.RangeLeaseKey(r.rangeID(), id, key), nil); err != nil {
		return err
	}
	if r.lastLease == id {
		return nil
	}
	known, err := eval.ReadLease(r.eng, r.rangeID(), id)
	if err != nil {
		return err
	}
	r.lastLease = id
	if known != nil {
		return nil
	}
	ending := &kvpb.LeaseRecord{Id: id, Ttl: 1, GrantedRevision: r.maxGrant + 1, Ending: true}
	if err := r.writeLease(ending); err != nil {
		return err
	}
	return r.commit()
}

func (r *restorer) set(key, value []byte) error {
	if r.batch == nil {
		r.batch = r.eng.NewBatch()
	}
	if err := r.batch.Set(key, value); err != nil || r.batch.Len() < restoreBatchBytes {
		return err
	}
	return r.commit()
}

func (r *restorer) commit() error {
	b := r.batch
	r.batch = nil
	if b == nil {
		return nil
	}
	defer b.Close()
	return b.CommitNoSync()
}

func (r *restorer) endKeyspace(e *kvpb.KeyspaceEnd) error {
	d := store.FirstDescriptor(r.rangeID(), r.keyspaceID, base.NodeID(r.id.NodeId))
	d.Conversion = r.current.Conversion
	c := eval.Counters{Revision: base.Revision(r.current.Revision), Compacted: base.Revision(e.Compacted)}
	if r.cfg.BumpRevision > 0 {
		c.Revision += base.Revision(r.cfg.BumpRevision)
		if r.keyspaceID.CanSplit() || desc.Converted(d) {
			// After the snapshot, the revisions of the original cluster have followed the clock. If they were ahead of
			// the clock, they have grown by one per write, which only BumpRevision covers.
			now := r.cfg.UnixMicros() - r.id.ClusterCreatedUnixMicros
			c.Revision = max(c.Revision, base.Revision(now))
			if r.current.Revision > now {
				r.ahead = append(r.ahead, r.current.Name)
			}
		}
	}
	if r.cfg.MarkCompacted {
		c.Compacted = c.Revision
	}
	r.ranges = append(r.ranges, store.NewRange{Descriptor: d, Counters: c, Grants: r.maxGrant})
	return r.commit()
}

// sysRecords returns the contents of `sys`. dir is the directory of the new store.
func (r *restorer) sysRecords(dir string) (all []*mvccpb.KeyValue, err error) {
	if r.contents.IsComplete() {
		createKeys := func() ([]byte, error) { return r.cfg.CreateKeys(dir) }
		all, err = (&recordRestorer{contents: r.contents, createKeys: createKeys}).restoreAll()
	} else {
		all, err = sysrecords.KeyspaceRecords(r.keyspaces, r.lastID)
	}
	return append(all, &mvccpb.KeyValue{Key: sysrecords.RestoredKey()}), err
}

// finish writes the records of `sys`, and then the identity.
func (r *restorer) finish(records []*mvccpb.KeyValue) error {
	assert.Debug(r.batch == nil, "a restored store becomes valid before all its data is written")
	sys, err := r.writeRecords(records)
	if err != nil {
		return err
	}
	node := base.NodeID(r.id.NodeId)
	for _, d := range store.FirstDescriptors(node) {
		switch c := eval.FirstCounters(); base.RangeID(d.RangeId) {
		case base.RangeDefault: // restored from the file
		case base.RangeSys:
			r.ranges = append(r.ranges, store.NewRange{Descriptor: d, Counters: sys})
		default:
			r.ranges = append(r.ranges, store.NewRange{Descriptor: d, Counters: c})
		}
	}
	return store.BootstrapRanges(r.eng, r.id, nil, r.ranges)
}

// writeRecords writes records to `sys`, and returns its new counters.
func (r *restorer) writeRecords(recs []*mvccpb.KeyValue) (eval.Counters, error) {
	env := eval.Env{
		Keyspace:  base.KeyspaceSys,
		Counters:  eval.FirstCounters(),
		NowMicros: r.cfg.UnixMicros() - r.id.ClusterCreatedUnixMicros,
	}
	b := r.eng.NewIndexedBatch()
	defer b.Close()
	applier := eval.NewApplier(b)
	for _, rec := range recs {
		if _, err := applier.Put(&env, rec.Key, rec.Value); err != nil {
			return env.Counters, errors.Join(err, applier.Close())
		}
	}
	if err := applier.Close(); err != nil {
		return env.Counters, err
	}
	return env.Counters, b.CommitNoSync()
}
