package shard

// Capability names an optional part of the contract that adds fields instead of methods. The agent protocol has a
// feature of the same name.
type Capability string

// Capabilities.
const (
	// InSync means that the storage obeys Mode.All, and reports Follower.Stalled. Groups with witnesses need it.
	InSync Capability = "in-sync"
	// Upstream means that the storage obeys Mode.Upstream. Groups that follow a foreign primary need it.
	Upstream Capability = "upstream"
	// Recovery means that the storage can follow a leader with data from before a recovery (see Epoch.Recoveries). That
	// data may contain acknowledged writes that the leader lacks, so the storage sets them aside, and reports them in
	// Divergence.SetAside. It does so even if Drop comes right after Follow. Without this capability, the copies that a
	// recovery has not chosen are dropped or overwritten.
	Recovery Capability = "recovery"
	// Dataless means that the storage stores nothing, like that of Owner. Groups without data need it, and all other
	// groups refuse it.
	Dataless Capability = "dataless"
)

// Capable is an optional interface of a Storage. A storage that ignores a field of Copy still compiles, but could lose
// writes. So Cairn gives it a copy that needs a capability only if it declares that capability.
type Capable interface {
	// Supports reports whether the storage has a capability. It must return false for one that it does not know. It
	// must not block, and must always give the same answer.
	Supports(Capability) bool
}

// Supports reports whether a storage declares a capability.
func Supports(s Storage, c Capability) bool {
	capable, ok := s.(Capable)
	return ok && capable.Supports(c)
}
