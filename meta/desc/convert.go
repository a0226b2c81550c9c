package desc

import (
	"errors"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// A single keyspace is converted to a sharded keyspace in place (docs/design/transactions.md). The kind of a keyspace
// is normally encoded in its ID, but the ID cannot change, because it is part of every stored key. So the descriptors
// record the conversion.

// CanSplit reports whether a range may split and merge. d may be nil.
func CanSplit(d *metapb.RangeDescriptor) bool {
	return d != nil &&
		(base.KeyspaceID(d.KeyspaceId).CanSplit() || d.Conversion == metapb.Conversion_CONVERSION_FINISHED)
}

// Converted reports whether the conversion of a range's keyspace has started or finished. From then on, the range's
// revisions are timestamps instead of consecutive numbers.
func Converted(d *metapb.RangeDescriptor) bool {
	return d.GetConversion() != metapb.Conversion_CONVERSION_UNSPECIFIED
}

// Convert returns the descriptor at another stage of the conversion, or d if it is at that stage.
func Convert(d *metapb.RangeDescriptor, to metapb.Conversion) (*metapb.RangeDescriptor, error) {
	switch _, known := metapb.Conversion_name[int32(to)]; {
	case !known:
		return nil, errors.New("unknown stage of a conversion")
	case !base.KeyspaceID(d.KeyspaceId).Single():
		return nil, errors.New("it is not a single keyspace")
	case to == d.Conversion:
		return d, nil
	case CanSplit(d):
		return nil, errors.New("its conversion is finished, and cannot be reverted")
	case to == metapb.Conversion_CONVERSION_FINISHED && !Converted(d):
		return nil, errors.New("its conversion has not started")
	}
	next := successor(d)
	next.Conversion = to
	return next, nil
}
