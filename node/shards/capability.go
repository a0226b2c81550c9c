package shards

import (
	"errors"
	"fmt"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/shards/agentclient"
	"github.com/cairndb/cairn/shard"
)

var errNoReplacer = errors.New("the storage can neither restore nor upgrade a shard: upgrade the database or its agent")

// checkCapabilities returns an error if the local storage must not run a copy of the shard, because it would ignore
// a field of shard.Copy, or cannot keep the guarantees of its mode. Fence and Follow check it, and a copy leads only
// after Fence.
func (c *copyState) checkCapabilities(d *metapb.RangeDescriptor) error {
	if err := c.checkDataless(d); err != nil {
		return err
	}
	if desc.Partitioned(d) {
		if _, err := c.splitter(); err != nil {
			return err
		}
	}
	if desc.HasInSyncSet(d) {
		if err := c.require(shard.InSync); err != nil {
			return err
		}
	}
	if d.Shard.Upstream != "" {
		if err := c.require(shard.Upstream); err != nil {
			return err
		}
	}
	if a := c.group.agent; a != nil && !a.Attached() {
		return agentclient.ErrDetached
	}
	if desc.ModeOf(d) == desc.ModeSelfElecting && c.group.raft() == nil {
		return errNotRaft
	}
	return desc.CheckStorageMode(c.group.description(), desc.ModeOf(d))
}

// checkDataless returns an error unless the storage and the shard agree on whether there is data.
func (c *copyState) checkDataless(d *metapb.RangeDescriptor) error {
	if c.group == nil {
		return errNoStorage
	}
	mode := desc.ModeOf(d)
	if mode == desc.ModeDataless {
		if err := c.require(shard.Dataless); err != nil {
			return err
		}
	}
	return c.group.CheckSettings(mode, d.Shard.GroupShards, d.Shard.Partition)
}

// require returns an error unless the local storage is known to have a capability.
func (c *copyState) require(capability shard.Capability) error {
	if c.group == nil {
		return errNoStorage
	}
	if shard.Supports(c.group.Storage, capability) {
		return nil
	}
	if a := c.group.agent; a != nil && !a.Attached() {
		return agentclient.ErrDetached
	}
	return fmt.Errorf("the storage lacks the feature %q: upgrade the database or its agent", capability)
}

// splitter returns the local storage, or the reason why it cannot hold partitioned shards.
func (c *copyState) splitter() (shard.Splitter, error) {
	if c.group == nil {
		return nil, errNoStorage
	}
	switch storage := c.group.Storage.(type) {
	case *agentclient.Client:
		return storage, c.require(agentwire.FeatureSplit)
	case shard.Splitter:
		return storage, nil
	}
	return nil, errors.New("the storage does not implement shard.Splitter, which a partitioned group needs")
}

func (c *copyState) replacer() (shard.Replacer, error) {
	if c.group == nil {
		return nil, errNoStorage
	}
	storage, ok := c.group.Storage.(shard.Replacer)
	if a := c.group.agent; !ok || a != nil && a.LacksFeature(agentwire.FeatureReplace) {
		return nil, errNoReplacer
	}
	return storage, nil
}
