package shard

import (
	"context"
	"encoding/json"
)

// Declarer is an optional interface of a Storage that takes part in "cairn apply". Agents offer it as the feature
// "declare". Objects are what the database stores and replicates itself, such as its users. Cairn does not read them.
//
// The author of a declaration administers Cairn, but need have no account on the machines. So no declaration may run a
// program or name a file. No result and no error may contain a secret.
type Declarer interface {
	// Review checks the declaration of a group against this machine. It changes nothing, and needs no copy.
	Review(context.Context, Proposal) (Review, error)
	// Declare makes the objects of a shard match the declared ones, and returns when the changes are replicated. It
	// fails unless the copy leads. It removes only what is declared to be absent. It may be interrupted and repeated.
	Declare(context.Context, ID, Objects) (Declared, error)
}

// Proposal is the declaration of a group, as it applies to one node.
type Proposal struct {
	// Settings and Previous are like Config.Settings. Previous is in force.
	Settings, Previous json.RawMessage
	Exists             bool // the group has been created
	Objects            Objects
}

// Review is the result of Declarer.Review.
type Review struct {
	Problems []Remark // any of them refuses the declaration
	Costs    []Remark // of the changed settings that cost more than a reload, such as "restart"
	// Uniform has the values of the settings that must be the same on all nodes. Cairn compares them.
	Uniform []Remark
	// Steps are JSON merge patches (RFC 7386). If the servers cannot go from Previous to Settings directly, Cairn first
	// rolls out Previous with each of these patches, in turn.
	Steps []json.RawMessage
}

// Remark is a sentence about one place in the declaration of a group.
type Remark struct {
	Path []string // starts with "settings" or "objects"
	Text string
}

// Objects is the argument of Declarer.Declare.
type Objects struct {
	// Spec is a JSON object, in which references of the form ${secret:NAME} are not resolved. If it is empty, Declare
	// only reports the present objects.
	Spec    json.RawMessage
	Secrets map[string]string // by name
	DryRun  bool
	// DeleteAllOf names the objects with data, such as databases, whose removal the operator has confirmed.
	DeleteAllOf []string
}

// Declared is the result of Declarer.Declare.
type Declared struct {
	Problems []Remark // if there are any, nothing was changed
	Changes  []ObjectChange
	// Present is set if Spec was empty. It is a Spec whose declaration would change nothing.
	Present json.RawMessage
}

// ObjectChange is a difference between the declared objects and those in the database.
type ObjectChange struct {
	Path     []string // as in Remark
	Old, New string   // Old is empty if the object is created, and New if it is removed
}
