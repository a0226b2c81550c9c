// Package authz decides what a verified caller may do (docs/how-to/users.md, docs/design/security.md).
//
// Every method declares a permission (method.go). A Guard admits each call by the rules that its node holds in memory
// (guard.go, rules.go), checks the keys and leases that the request touches (keys.go), meters it (meter.go), and
// records it (audit.go). Handlers check nothing, so none can forget to.
//
// A Store keeps the users and roles in the system keyspace `sys`, in one record per keyspace, which is called a realm.
// It delivers each change to the guards of all nodes (store.go, edit.go).
package authz
