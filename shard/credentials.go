package shard

import "context"

// Securable is an optional interface of a Storage whose servers use TLS, or need secrets outside their settings. Agents
// offer it as the feature "credentials". Cairn calls it only in a secure cluster, also before the group exists.
type Securable interface {
	// SetCredentials stores the certificate durably, and makes the servers use it without a restart. Cairn repeats the
	// call every few seconds, so it must be cheap if nothing has changed.
	SetCredentials(context.Context, Credentials) error
}

// Credentials are what the servers of one group need on one node.
//
// The certificate serves both as server and as client. Its common name is "cairn". Its other names are the host of the
// node's endpoint, and the list "names" of the group's document. Each group has its own CA, so that a server's key is
// of no use against Cairn or another group.
type Credentials struct {
	Chain []byte // in PEM: the certificate, followed by those that link its CA to earlier roots
	Key   []byte // in PEM
	Roots []byte // in PEM: the CAs that vouch for the other servers of the group
	// Secrets has the values from "cairn secret set", by name. They must appear in no error and no log.
	Secrets map[string]string
}
