package membership

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// validateFrame returns an error if a frame from another node is invalid. The whole frame is dropped: its sender has
// another version, or is broken, and valid entries arrive by other paths.
func validateFrame(g *kvpb.Gossip) error {
	if len(g.Digest) > gossipDigest || len(g.Wants) > gossipDigest {
		return fmt.Errorf("%d versions and %d wanted nodes exceed the limit of %d",
			len(g.Digest), len(g.Wants), gossipDigest)
	}
	size := 0
	for _, e := range g.Entries {
		if err := checkEntry(e); err != nil {
			return err
		}
		size += proto.Size(e)
	}
	if size > gossipFrameBytes+gossipEntryBytes {
		return fmt.Errorf("entries of %d bytes exceed the limit of %d", size, gossipFrameBytes)
	}
	last := uint64(0)
	for _, v := range g.Digest {
		if err := checkVersion(v); err != nil {
			return err
		}
		if v.NodeId <= last || v.NodeId < g.DigestFrom || v.NodeId > g.DigestTo {
			return fmt.Errorf("digest from %d to %d: node %d after %d is out of order or out of range",
				g.DigestFrom, g.DigestTo, v.NodeId, last)
		}
		last = v.NodeId
	}
	return nil
}

func checkVersion(v *kvpb.GossipVersion) error {
	if v.GetNodeId() == 0 || v.GetIncarnation() == 0 || v.GetSeq() == 0 {
		return fmt.Errorf("invalid version: node %d, incarnation %d, seq %d",
			v.GetNodeId(), v.GetIncarnation(), v.GetSeq())
	}
	return nil
}

func checkEntry(e *kvpb.GossipEntry) error {
	if err := checkVersion(e.GetVersion()); err != nil {
		return err
	}
	id := base.NodeID(e.Version.NodeId)
	if n := proto.Size(e); n > gossipEntryBytes {
		return fmt.Errorf("entry of %s: %d bytes exceed the limit of %d", id, n, gossipEntryBytes)
	}
	if err := CheckAddress(e.Address); err != nil {
		return fmt.Errorf("address of %s: %w", id, err)
	}
	if r := e.Record; r != nil && base.NodeID(r.NodeId) != id {
		return fmt.Errorf("entry of %s: contains the record of %s", id, base.NodeID(r.NodeId))
	}
	return nil
}
