// Package decide makes the decisions of cairn-kube. Its functions take what Kubernetes and Cairn have reported, and do
// no I/O. docs/design/deployment.md explains why they are safe.
//
//	start.go    how a pod starts its node, and which pod may join
//	ready.go    whether a pod is ready
//	grow.go     what differs for a release that is small, or grows
//	replace.go  which pods and nodes are replaced or removed
//	restore.go  whether a Helm command fits the database that exists
//	recover.go  how a release continues after the loss of all stores
//	verdict.go  when a Helm command has succeeded or failed
package decide

import (
	"slices"
	"time"
)

// State is what a release remembers outside its volumes, in a ConfigMap that outlives helm uninstall.
type State struct {
	// Version is that of the latest Helm command. Version 0.4 has not stored one.
	Version string `yaml:"version,omitempty"`
	// Cluster is the ID of the Cairn cluster, in hexadecimal. Once it is set, empty volumes create no cluster.
	Cluster string `yaml:"cluster,omitempty"`
	// Removed lists the nodes that have left that cluster, or were replaced. Their stores can never return.
	Removed []uint64 `yaml:"removed,omitempty,flow"`
	// Replicas is the wanted number of pods. It falls before that of the StatefulSet does.
	Replicas int `yaml:"replicas"`
	// Volumes has the sorted names of each pod's volumes. They are fixed, because running pods cannot gain one.
	Volumes []string `yaml:"volumes,flow"`
	// Database is the kind of database on those volumes, as its profile names it. It is empty if there is none.
	Database string `yaml:"database,omitempty"`
	// Shards is the chart's value of that name. It is fixed, because each shard has its part of the keys.
	Shards int `yaml:"shards,omitempty"`
	// Provisioned is set once the database is known to be the right one: a new one, or the one in the repository.
	Provisioned bool `yaml:"provisioned,omitempty"`
	// Restored is the request from which that database came. It is zero if the database started empty.
	Restored Restore `yaml:"restored,omitempty"`
	// CloneOf is the repository that the pods were reading as a clone when the state was found to be lost. Unlike
	// Restored, it does not prove that the data came from there.
	CloneOf string `yaml:"cloneOf,omitempty"`
	// Recovery is the request to restore a snapshot. It is zero if there is none, or the pod has carried it out.
	Recovery Recovery `yaml:"recovery,omitempty"`
	// Rediscovery is empty unless the cluster comes from a snapshot. While it is Waiting, a pod that joins keeps its
	// database in place.
	Rediscovery Phase `yaml:"rediscovery,omitempty"`

	// Accepted names the last Job that has accepted its values without being a hook. Refused is about a later one.
	Accepted string  `yaml:"accepted,omitempty"`
	Refused  Outcome `yaml:"refused,omitempty"`

	// Admission is why no pod may join now. It is empty if none waits.
	Admission string `yaml:"admission,omitempty"`
	// AcceptWeakerPromise allows a scale-in to Replicas that weakens a promise.
	AcceptWeakerPromise bool `yaml:"acceptWeakerPromise,omitempty"`
	// ScaleIn is about the value of Replicas.
	ScaleIn Outcome `yaml:"scaleIn,omitempty"`
	// Rollout is about a revision of the StatefulSet.
	Rollout Outcome `yaml:"rollout,omitempty"`
	// Restart is the rolling restart that the manager runs, or is about to start. It may be nil.
	Restart *Restart `yaml:"restart,omitempty"`
	// Declaration is about a digest of the declaration and of all else that can change its result.
	Declaration Outcome `yaml:"declaration,omitempty"`
	// Applied is the last such digest whose passwords the database has received.
	Applied string `yaml:"applied,omitempty"`
}

// Phase is the progress of a task.
type Phase string

// The phases of a task. Failed lasts until the next Helm command.
const (
	Waiting Phase = "waiting"
	Done    Phase = "done"
	Failed  Phase = "failed"
)

// Outcome is the progress of one of the manager's tasks.
type Outcome struct {
	About  string `yaml:"about,omitempty"` // the input, so that an outcome is never taken for that of a later input
	Phase  Phase  `yaml:"phase,omitempty"`
	Reason string `yaml:"reason,omitempty"` // of Waiting and Failed
}

// Is reports whether the outcome is about an input, and in a phase.
func (o Outcome) Is(about string, p Phase) bool { return o.About == about && o.Phase == p }

// Request is what a pod that is not a member reports about its volumes.
type Request string

// The requests of a pod. A member has none.
const (
	Empty    Request = "empty"     // it has neither a store nor a database
	HasData  Request = "has-data"  // it has a database, but no store
	HasFiles Request = "has-files" // it has a store, but no usable node
	Joining  Request = "joining"   // its node has started
)

// Pod is a pod of the StatefulSet.
type Pod struct {
	Name     string
	UID      string // empty: the pod does not exist, or is terminating
	Revision string // of the StatefulSet, from which it was created
	Role     string // the state of its database, such as RolePrimary; empty: it has none
	Request  Request
	Snapshot string // the name of its newest snapshot, which sorts by time; it is reported only with a request

	Ready        bool
	UnreadySince time.Time
	Problem      string // why it is not ready, if Kubernetes knows that
}

// Pods are the pods of a StatefulSet, by ordinal.
type Pods struct {
	All      []Pod
	Revision string // that of new pods
}

// Outdated returns the pods whose revision is not the wanted one.
func (p Pods) Outdated() []Pod {
	return slices.DeleteFunc(slices.Clone(p.All), func(pod Pod) bool {
		return pod.UID == "" || pod.Revision == p.Revision
	})
}

// AreEmpty reports whether every pod has found its volumes empty.
func (p Pods) AreEmpty() bool {
	return len(p.All) > 0 && !slices.ContainsFunc(p.All, func(pod Pod) bool { return pod.Request != Empty })
}

// whyNotReady names a pod that is not ready, or returns "". It prefers one with a known problem, because the others may
// only wait for that pod.
func (p Pods) whyNotReady() (why string) {
	for _, pod := range slices.Backward(p.All) {
		if !pod.Ready && pod.Problem != "" {
			return pod.Name + " is not ready: " + pod.Problem
		} else if !pod.Ready {
			why = pod.Name + " is not ready: see kubectl logs --all-containers " + pod.Name
		}
	}
	return why
}
