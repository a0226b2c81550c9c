// Package keys defines the layout of the engine's key space. All keys are ordered bytewise.
//
//	0x01 …                              per store: identity, incarnation, address book, and so on
//	0x02 'd' <range>                    position in the log segments before which the range's entries are obsolete
//	0x02 'l' <range> …                  per range, unreplicated: HardState, truncated state, old log entries
//	0x02 'r' <range>                    the id of the range's replica on this node
//	0x02 's' <range>                    this node's copy of the database shard that the range stands for
//	0x02 't' <range>                    tombstone: replicas with lower ids must not be created here again
//	0x03 <range> …                      per range, replicated: descriptor, applied index, counters, client leases
//	0x04 <keyspace> <key> ^<revision>   replicated data: all versions of a key, the latest first
//
// Range and keyspace ids are big-endian 64-bit numbers. User keys are escaped (0x00 becomes 0x00 0xFF) and terminated
// by 0x00 0x01, which preserves their order whatever follows. The revision is stored as its 64-bit complement. The part
// before the revision is the prefix of the key (Split), on which bloom filters are built.
//
// Replica ids and tombstones are stored apart from the other unreplicated state of a range. So one short scan reads the
// ids of all replicas of a store, and the tombstone survives the deletion of the replica's state.
package keys
