package main

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"os"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"
	apps "k8s.io/api/apps/v1"
	core "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"

	"github.com/cairndb/cairn/cmd/cairn-kube/internal/decide"
	"github.com/cairndb/cairn/shard/profile"
)

// The label and the annotations that a pod sets on itself.
const (
	roleLabel          = "cairndb.github.io/role"     // decide.Pod.Role
	requestAnnotation  = "cairndb.github.io/join"     // decide.Pod.Request
	snapshotAnnotation = "cairndb.github.io/snapshot" // decide.Pod.Snapshot
)

// The suffixes of the release's objects. The StatefulSet and the ConfigMap with the values have none.
const (
	stateSuffix   = "-state"   // the ConfigMap with decide.State
	joinSuffix    = "-join"    // the Secret with the join tokens
	secretsSuffix = "-secrets" // the Secret with the generated passwords
	appSuffix     = "-app"     // the Secret for the application
	nodesSuffix   = "-nodes"   // the Service with the names of the pods
	primarySuffix = "-rw"      // the Service of the primary
	standbySuffix = "-ro"      // the Service of the standbys
	trialSuffix   = "-trial"   // a StatefulSet that exists only in a dry run
)

// The keys of the ConfigMaps, and of the Secret with the join tokens.
const (
	valuesKey = "values.yaml"
	stateKey  = "state.yaml"

	bootstrapKey = "bootstrap" // the token of the founders
	tokenKey     = "token"     // the token of the pod whose turn it is
	podUIDKey    = "pod-uid"   // that pod
	issuerKey    = "issuer"    // the name of the manager's pod, which has created that token
)

// values is what the chart derives from its values for this program. See cairn.values in its templates.
type values struct {
	Replicas int               `yaml:"replicas"`
	Volumes  map[string]string `yaml:"volumes"` // the size of each claim template

	// Job names the first Job if it runs beside the tool that applies the chart, as with kubectl apply. The values then
	// take effect only when it has accepted them. It is empty if the tool runs hooks, and so waits for that Job.
	Job string `yaml:"job"`

	Labels      map[string]string `yaml:"labels"` // of the objects that the first Job creates
	Annotations map[string]string `yaml:"annotations"`

	AcceptWeakerPromise bool `yaml:"acceptWeakerPromise"`

	Declaration string `yaml:"declaration"` // the value cluster

	App            string         `yaml:"app"`    // the application's user; see profile.Values
	Names          []string       `yaml:"names"`  // of the database's Services
	Backup         string         `yaml:"backup"` // the URL of the release's own repository; empty: none
	Restore        decide.Restore `yaml:"restore"`
	ExistingSecret string         `yaml:"existingSecret"`

	// Seeds has the DNS names of the first pods of a sharded release. A client needs them beside the Services, which
	// have no endpoint while a single shard keeps all pods from being ready.
	Seeds []string `yaml:"seeds"`

	Clients []client `yaml:"clients"`

	Bake         time.Duration `yaml:"bake"`
	Deadline     time.Duration `yaml:"deadline"`
	IgnoreWindow bool          `yaml:"ignoreWindow"`
}

// release gives access to the objects of one Helm release. It is safe for concurrent use.
type release struct {
	name, namespace string
	pod             string // in which this process runs
	db              database

	configMaps   resource[core.ConfigMap]
	secrets      resource[core.Secret]
	services     resource[core.Service]
	pods         resource[core.Pod]
	claims       resource[core.PersistentVolumeClaim]
	machines     resource[core.Node]
	statefulSets resource[apps.StatefulSet]
}

func openRelease(ctx context.Context) (*release, error) {
	r := &release{name: os.Getenv("RELEASE"), namespace: os.Getenv("NAMESPACE"), pod: os.Getenv("POD")}
	if r.name == "" || r.namespace == "" || r.pod == "" {
		return nil, errors.New("$RELEASE, $NAMESPACE or $POD is missing: run this program through the Helm chart")
	}
	var err error
	r.db, err = loadDatabase(ctx, os.Getenv("DATABASE"), os.Getenv("SHARDS"))
	if err != nil {
		return nil, err
	}
	cfg, err := rest.InClusterConfig()
	if err != nil {
		return nil, err
	}
	cfg.Timeout = requestTimeout
	cfg.QPS = requestRate
	cfg.Burst = requestRate
	api, err := dynamic.NewForConfig(cfg)
	if err != nil {
		return nil, err
	}
	ofCore := func(name string) dynamic.NamespaceableResourceInterface {
		return api.Resource(core.SchemeGroupVersion.WithResource(name))
	}
	r.configMaps.ResourceInterface = ofCore("configmaps").Namespace(r.namespace)
	r.secrets.ResourceInterface = ofCore("secrets").Namespace(r.namespace)
	r.services.ResourceInterface = ofCore("services").Namespace(r.namespace)
	r.pods.ResourceInterface = ofCore("pods").Namespace(r.namespace)
	r.claims.ResourceInterface = ofCore("persistentvolumeclaims").Namespace(r.namespace)
	r.machines.ResourceInterface = ofCore("nodes")
	sets := api.Resource(apps.SchemeGroupVersion.WithResource("statefulsets"))
	r.statefulSets.ResourceInterface = sets.Namespace(r.namespace)
	return r, nil
}

func (r *release) podName(ordinal int) string { return fmt.Sprint(r.name, "-", ordinal) }

// storedState is the state, with the object from which it was read.
type storedState struct {
	decide.State
	object *core.ConfigMap
}

func (r *release) readState(ctx context.Context) (s storedState, err error) {
	s.object, err = r.configMaps.get(ctx, r.name+stateSuffix)
	if err != nil {
		return s, err
	}
	if err := yaml.Unmarshal([]byte(s.object.Data[stateKey]), &s.State); err != nil || s.Replicas < 1 {
		return s, errors.Join(fmt.Errorf("the ConfigMap %s has no valid %s", s.object.Name, stateKey), err)
	}
	return s, nil
}

// writeState stores a changed state. It fails if another program has written the state since s was read.
func (r *release) writeState(ctx context.Context, s storedState) error {
	text, err := yaml.Marshal(s.State)
	if err != nil || string(text) == s.object.Data[stateKey] {
		return err
	}
	return r.configMaps.patchIfUnchanged(ctx, s.object, "data", fields{stateKey: string(text)})
}

// readPods returns the pods that the StatefulSet should have.
func (r *release) readPods(ctx context.Context) (decide.Pods, error) {
	set, err := r.statefulSets.get(ctx, r.name)
	if err != nil {
		return decide.Pods{}, err
	}
	if set.Status.ObservedGeneration < set.Generation {
		return decide.Pods{}, errors.New("the controller has not seen the new StatefulSet yet")
	}
	pods := decide.Pods{Revision: set.Status.UpdateRevision}
	for ordinal := range int(*set.Spec.Replicas) {
		name := r.podName(ordinal)
		switch p, err := r.pods.get(ctx, name); {
		case apierrors.IsNotFound(err):
			pods.All = append(pods.All, decide.Pod{Name: name, Problem: "it does not exist"})
		case err != nil:
			return decide.Pods{}, err
		case p.DeletionTimestamp != nil:
			pods.All = append(pods.All, decide.Pod{Name: name, Problem: "it is terminating"})
		default:
			pods.All = append(pods.All, describePod(p))
		}
	}
	return pods, nil
}

func describePod(p *core.Pod) decide.Pod {
	pod := decide.Pod{
		Name:         p.Name,
		UID:          string(p.UID),
		Revision:     p.Labels[apps.StatefulSetRevisionLabel],
		Role:         p.Labels[roleLabel],
		Request:      decide.Request(p.Annotations[requestAnnotation]),
		Snapshot:     p.Annotations[snapshotAnnotation],
		UnreadySince: p.CreationTimestamp.Time,
	}
	for _, c := range p.Status.Conditions {
		switch {
		case c.Type == core.PodReady:
			pod.Ready = c.Status == core.ConditionTrue
			pod.UnreadySince = c.LastTransitionTime.Time
		case c.Type == core.PodScheduled && c.Status != core.ConditionTrue:
			pod.Problem = c.Message
		}
	}
	for _, c := range append(p.Status.InitContainerStatuses, p.Status.ContainerStatuses...) {
		if w := c.State.Waiting; w != nil && w.Reason != "PodInitializing" && pod.Problem == "" {
			pod.Problem = fmt.Sprintf("its container %s is in the state %s", c.Name, w.Reason)
		}
	}
	return pod
}

// setRequest sets the annotations of this pod. The zero report removes them.
func (r *release) setRequest(ctx context.Context, v volumeReport) error {
	annotations := fields{requestAnnotation: orNull(string(v.request)), snapshotAnnotation: orNull(v.snapshot)}
	return r.pods.patch(ctx, r.pod, fields{"metadata": fields{"annotations": annotations}})
}

// orNull returns the value with which a merge patch sets a key to a text, or removes it if the text is empty.
func orNull(text string) any {
	if text == "" {
		return nil
	}
	return text
}

// deletePod deletes a pod, but not a later one with the same name.
func (r *release) deletePod(ctx context.Context, name, uid string) error {
	return r.pods.Delete(ctx, name, meta.DeleteOptions{Preconditions: &meta.Preconditions{UID: new(types.UID(uid))}})
}

// wanted is all that the manager applies.
type wanted struct {
	values
	secrets map[string][]byte
	digest  string // changes with any of the above, and with the revision of the pods
}

// readWanted reads what Helm and the user have stored. revision is that of the pods. It fails unless the first Job has
// accepted those values.
func (r *release) readWanted(ctx context.Context, s decide.State, revision string) (*wanted, error) {
	stored, err := r.configMaps.get(ctx, r.name)
	if err != nil {
		return nil, err
	}
	w := &wanted{secrets: map[string][]byte{}}
	if err := yaml.Unmarshal([]byte(stored.Data[valuesKey]), &w.values); err != nil {
		return nil, fmt.Errorf("the ConfigMap %s: %w", r.name, err)
	}
	switch phase, reason := s.Acceptance(w.Job); phase {
	case decide.Failed:
		return nil, refusef("%s", reason)
	case decide.Waiting:
		return nil, errors.New(reason)
	}
	inputs := []string{stored.Data[valuesKey], revision}
	for _, name := range []string{r.name + secretsSuffix, w.ExistingSecret} {
		if name == "" || !r.db.exists() {
			continue
		}
		secret, err := r.secrets.get(ctx, name)
		if err != nil {
			return nil, err
		}
		if name == w.ExistingSecret { // only the first Job may take the passphrase from there: see choosePassphrase
			delete(secret.Data, profile.SecretPassphrase)
		}
		maps.Copy(w.secrets, secret.Data)
		inputs = append(inputs, secret.ResourceVersion) // a digest of the values would let a reader test guesses
	}
	sum := sha256.Sum256([]byte(strings.Join(inputs, "\x00")))
	w.digest = fmt.Sprintf("%x", sum[:8])
	return w, nil
}
