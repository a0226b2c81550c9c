// Package eval implements the state machine for key-value commands: (reader, command) → (writes, response, events). The
// code is pure. Every replica runs it in log order and produces the same bytes. Clients see the behaviour of etcd 3.7,
// although a node reports version 3.6 (EtcdVersion in node/etcdapi).
//
// A write is evaluated when it is applied. Applier.Apply first validates the whole command: it checks that the keys are
// in the range, evaluates the comparisons, and checks each operation of the chosen branch. Only then does it write, so
// a refused command writes nothing and takes no revision. All writes of a command share one revision, the one after the
// range's last. A command that changes nothing uses no revision. An operation of a transaction sees the writes of
// earlier operations. Comparisons, including nested ones, see the state before the transaction.
//
// A read uses a given revision or the latest. All versions of a key are kept (kv/keys has the layout, Record the value)
// until a compaction removes them: the command raises the compacted revision at once, and CompactStep removes
// unreadable versions in the background.
//
// Refusals are errors of etcd's rpctypes, with etcd's code and text, except ErrOutOfSpan and ErrLocked, which the
// caller converts. Any other error means that the engine failed or that stored bytes are corrupt. The caller must then
// drop the batch, which may hold part of the command.
//
// Where etcd contradicts its documentation, this package follows what etcd does, because clients rely on it:
//   - a sort by a target other than the key, without an order, ascends, but considers only the first limit+1 keys;
//   - keys_only omits the lease, unless the order is by value;
//   - a delete interval that reaches to the end of the keyspace ("\x00") does not count as overlapping a put of the
//     same transaction, and neither does a delete in a later nested transaction: the operations run in order, and the
//     final state of a key is its only version at that revision;
//   - a negative revision means the latest in a read, and a compacted one in a transaction.
//
// There is one deviation: a put with ignore_value or ignore_lease of a key that the same transaction deleted crashes
// the etcd server. This package returns ErrGRPCKeyNotFound.
package eval
