// Package membership makes a node a member of a cluster, and tracks which members are healthy.
//
// Members combines the parts that a member runs. Registry holds the records and addresses of all nodes, and Gossip
// spreads them. Monitor sends heartbeats, and on the leader of `sys` judges them (meta/liveness). StartChecker refuses
// old copies of a store (meta/liveness).
//
// A node joins once, to get its id. It announces itself, to update its record, at every start and after it was declared
// failed. Until then, Fence keeps it from serving, unless the node has restarted while `sys` has no quorum.
//
// # Joining
//
// Joiner runs on the joining node: it bootstraps a cluster on an operator's request (Init), bootstraps one together
// with an expected number of nodes, or asks the addresses in --join until a member admits it. Registrar runs on the
// members: it allocates node ids and maintains the node records in `sys`.
//
// # At most one cluster
//
// One node bootstraps the cluster, with a single durable write to its own store. Two nodes that are meant for the same
// cluster must not both do so. Therefore a candidate first asks every node that it can reach for its consent. A node
//
//   - holds at most one consent at a time, and persists it before it replies;
//   - is bound by its own consent: it bootstraps only while it consents to itself;
//   - revokes a consent in favor of a better candidate only after the former candidate has consented to the better one
//     too, and so can no longer bootstrap.
//
// Candidates are totally ordered: an operator's init precedes --bootstrap-expect, then the lower address wins. All
// nodes agree on the order, so if all expected nodes are reachable, exactly one candidate collects every consent.
//
// Faults: a crash loses no consent, because consents are persisted first. An unreachable node delays the bootstrap but
// never causes a second one. If a candidate loses its store, the nodes that consented to it keep their consent, and
// report the problem with its remedy. Two operators who each init a node that cannot reach the other create two
// clusters. Nothing can prevent that; the first node that sees both refuses to choose.
//
// A node with --bootstrap-expect 1 needs no consent, so it could found a second cluster after the loss of its store. It
// does not if a member of the first cluster tries to connect to it (join_alone.go).
//
// # Names in DNS
//
// Names in --join are resolved again in every round, and different nodes may get different answers: stale ones, some of
// the records, none. The rules above do not depend on the list. A candidate needs the consent of at least as many
// stores as are expected, including its own, told apart by their uuids; and a store has one consent to give. So two
// clusters need two disjoint sets of stores, twice the expected number. As long as fewer stores than that are started
// with --bootstrap-expect N, at most one cluster is created, whatever DNS answers. (The same holds for a list of
// addresses: N should be more than half of them.) Missing DNS records only cause delay. That is why N = 1 cannot be
// combined with a name, where the first failed lookup would create a cluster, and why nodes that are added later are
// started without --bootstrap-expect.
//
// An address that was resolved from a name may meanwhile belong to another cluster. So a node that finds two clusters
// through names waits and retries, whereas it refuses to start if configured addresses lead to two clusters. A node
// that is already a member does not stop because a name leads to another cluster.
//
// # One id, one store, one address
//
// A member allocates an id in one transaction on `sys`: it compares the node counter, and writes the counter and the
// record. Every change of an address writes the counter too, which orders all such changes. A store that asks twice
// gets the same id twice. Before an address is recorded, the member checks which node answers there.
package membership
