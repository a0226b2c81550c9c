package engine

import (
	"context"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"
)

// storeFormat is the Pebble format of every store. Older binaries cannot open a store once its format is raised, and
// Pebble never lowers a format. So this is a fixed value instead of pebble.FormatNewest, which a Pebble upgrade would
// raise. The value is the newest format of Pebble v2.1.7, which existing stores already have.
//
// To adopt a newer format, keep opening stores in this format, and ratchet them in store.Disk.SetClusterVersion, which
// is called when no node can return to an older binary. `make e2e SUITE=rollouts` fails if the format is raised any
// earlier.
const storeFormat = pebble.FormatValueSeparation

// TableFormat is a version of the format of table files. A store reads all formats up to its own; 0 means unknown.
type TableFormat uint32

// tableFormatOffset converts between Pebble's constants and TableFormat: sstable.TableFormatPebblev1 is format 1.
const tableFormatOffset = sstable.TableFormatPebblev1 - 1

// TableFormat implements Engine.
func (p *Pebble) TableFormat() TableFormat {
	return TableFormat(p.db.TableFormat() - tableFormatOffset)
}

// CheckTable implements Engine.
func (p *Pebble) CheckTable(path string) error {
	if err := p.enterStaging(path); err != nil {
		return err
	}
	defer p.lifecycle.leave()
	f, err := p.cfg.FS.Open(path)
	if err != nil {
		return err
	}
	readable, err := sstable.NewSimpleReadable(f)
	if err != nil {
		_ = f.Close()
		return err
	}
	o := p.options()
	o.EnsureDefaults()
	r, err := sstable.NewReader(context.Background(), readable, o.MakeReaderOptions())
	if err != nil {
		_ = readable.Close()
		return fmt.Errorf("read table: %w", err)
	}
	defer func() { _ = r.Close() }() // the file was only read, so an error loses nothing
	format, err := r.TableFormat()
	if err != nil {
		return fmt.Errorf("read table: %w", err)
	}
	if own := p.db.TableFormat(); format > own {
		return fmt.Errorf("table format %d is not supported; the newest supported one is %d",
			format-tableFormatOffset, own-tableFormatOffset)
	}
	return nil
}
