package conf

import "fmt"

// SlotPattern is the regular expression that matches each SlotName.
const SlotPattern = `^cairn_r\d+$`

// UpstreamSlotPrefix does not match SlotPattern, so the agent of another cluster leaves these slots alone.
const UpstreamSlotPrefix = "cairn_follower_"

// SlotName is the primary's slot for a copy. A slot admits one connection, so no copy is counted twice.
func SlotName(replica uint64) string { return fmt.Sprintf("cairn_r%d", replica) }
