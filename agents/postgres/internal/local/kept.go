package local

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Deleting and keeping data
//
// datadir.Dir decides whether a data directory is deleted or kept. This file tells it what PostgreSQL adds. Data
// that may have commits which no other copy has is kept until an operator deletes it:
//
//	data.cairn-kept-TIME            a data directory, listed as SHARD-data-TIME
//	LOCATION/SHARD.cairn-kept-TIME  one of its tablespaces
//	tablespace.cairn-kept-TIME      a link to a tablespace without a data directory, listed as SHARD-tablespace-TIME
//	set-aside/TIMELINE-LSN          WAL that a rewind has discarded, listed as SHARD-wal-TIMELINE-LSN
//	set-aside/unarchived-ID         unarchived WAL of an earlier database, listed as SHARD-wal-unarchived-ID

const (
	// labelFile is beside the stampFile, for the same reason.
	labelFile      = "pg_replslot/cairn-label"
	keptWALDir     = "set-aside"
	keptTablespace = "tablespace"
)

// keptParameters let an operator start data that was set aside, without any effect on the shard or on its archive.
var keptParameters = map[string]string{
	"archive_mode": "off", "restore_command": "", "primary_conninfo": "", "synchronous_standby_names": "",
	"cairn.lease_file": "", "recovery_min_apply_delay": "0", "max_logical_replication_workers": "0",
}

// Data returns the data directory, and what was set aside from it.
func (in *Instance) Data() *datadir.Dir { return in.dirs.data }

// LabelRedundant records that the leader has every commit of this copy that may have been acknowledged, or that those
// which it lacks are saved. The caller has just found that out from the directory, or from a server that runs on it.
func (in *Instance) LabelRedundant() { in.Data().SetLabel(in.State().Epoch, datadir.Redundant) }

// ProveRedundant is the datadir.Proof for a copy that Cairn has removed.
func (in *Instance) ProveRedundant(l datadir.Label) error {
	switch st := in.State(); {
	case in.server.SystemID() != st.SystemID:
		return errors.New("it belongs to another cluster, or its control file is damaged")
	case st.Superseded:
		return errors.New("the shard was recovered from another copy")
	case !disk.Exists(in.server.Path("standby.signal")): // even a primary has that file
		return errors.New("it was promoted by hand")
	default:
		return datadir.RedundantAt(st.Epoch)(l)
	}
}

// ProveReplaceable is the datadir.Proof for a copy that is about to be rewound or cloned. Without synchronous
// commits, even a standby may have acknowledged commits that a later leader lacks.
func (in *Instance) ProveReplaceable(l datadir.Label) error {
	st, c := in.State(), in.LatestCopy()
	if l.Epoch < st.Epoch && (c == nil || c.Mode.Async || st.Upstream != "") {
		return errors.New("it was not compared with the present leader")
	}
	return in.ProveRedundant(l)
}

// Vacate clears the data of a stopped server, with its tablespaces, out of the way. It returns the path of the data if
// it was kept. Otherwise, RemoveOldData deletes it.
func (in *Instance) Vacate(proof datadir.Proof) (kept string, _ error) {
	kept, err := in.Data().Vacate(proof)
	if err != nil {
		return kept, err
	}
	return kept, in.dirs.keepOrphans()
}

// MoveAside is like Vacate, but always keeps the data, under a suffix from KeptSuffix.
func (in *Instance) MoveAside(suffix, reason string) error {
	if _, err := in.Data().SetAside(suffix, reason); err != nil {
		return err
	}
	return in.dirs.keepOrphans()
}

// SetAside stops the server, and keeps its data. The copy then counts as lost. No task may be running.
func (in *Instance) SetAside(ctx context.Context) error {
	if err := in.KillPrimary(ctx); err != nil {
		return err
	}
	if err := in.server.Stop(ctx); err != nil {
		return err
	}
	hasFiles := in.Data().HasFiles()
	if err := in.MoveAside(in.Data().KeptSuffix(), "Cairn has asked for it"); err != nil {
		return err
	}
	in.ForgetServer()
	return in.Record(durable.SetAside{Moved: hasFiles})
}

// KeptWALDir returns the directory for the discarded WAL that ends at a position.
func (in *Instance) KeptWALDir(end shard.Position) string {
	return filepath.Join(in.dir, keptWALDir, fmt.Sprintf("%d-%X", end.Epoch, end.Offset))
}

// KeptSpoolDir returns the directory for unarchived WAL of an earlier database.
func (in *Instance) KeptSpoolDir(systemID uint64) string {
	return filepath.Join(in.dir, keptWALDir, fmt.Sprint("unarchived-", systemID))
}

func (d *Directories) openData() *datadir.Dir {
	return datadir.New(datadir.Config{
		Shard:      d.id,
		Path:       d.server.Data,
		StateDir:   d.stateDir,
		Log:        d.log,
		LabelFile:  labelFile,
		Parts:      d.partsOf,
		BeforeMove: d.beforeMove,
		InUse:      func(dir string) bool { return d.server.At(dir).Running() },
		OtherKept: []datadir.KeptPlace{
			{Kind: "wal", Parent: filepath.Join(d.stateDir, keptWALDir)},
			{Kind: keptTablespace, Parent: d.stateDir, Prefix: keptTablespace + datadir.KeptInfix},
		},
	})
}

func (d *Directories) partsOf(dir string) []string {
	return append(d.tablespacesOf(dir), d.walOf(dir)...)
}

func (d *Directories) beforeMove(suffix string) error {
	if datadir.IsKept(suffix) {
		if err := conf.AutoConfOf(d.server).AppendParameters(keptParameters); err != nil { // it may be damaged
			d.log.Warn("cannot change the settings of the former data", "error", err)
		}
	}
	return d.moveTablespaces(suffix)
}
