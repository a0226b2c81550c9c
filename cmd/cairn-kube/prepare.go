package main

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"go.yaml.in/yaml/v3"
	apps "k8s.io/api/apps/v1"
	core "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	quantity "k8s.io/apimachinery/pkg/api/resource"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cairndb/cairn/cmd/cairn-kube/internal/decide"
	"github.com/cairndb/cairn/node/security/pki"
	"github.com/cairndb/cairn/shard/profile"
)

// preparation is one run of the Job that precedes an installation, an upgrade or a rollback. The objects that it
// creates do not belong to Helm, so neither helm uninstall nor a GitOps tool deletes them.
type preparation struct {
	*release
	values
	passwords []string          // the names of the secrets that the declaration needs
	set       *apps.StatefulSet // nil: there is none
	state     decide.State      // before this Helm command
}

func newPrepare() *cobra.Command {
	c := &cobra.Command{Use: "prepare", Short: "Create the secrets, decommission nodes and grow volumes for $VALUES"}
	return withRelease(c, func(ctx context.Context, r *release) error {
		p := &preparation{release: r}
		if err := yaml.Unmarshal([]byte(os.Getenv("VALUES")), &p.values); err != nil {
			return fmt.Errorf("$VALUES: %w", err)
		}
		err := p.run(ctx)
		if _, refused := errors.AsType[refusal](err); refused && p.Job != "" {
			return errors.Join(err, poll(ctx, refreshInterval, func(ctx context.Context) error {
				return ignoreNotFound(p.recordRefusal(ctx, err))
			}))
		}
		return err
	})
}

func (p *preparation) run(ctx context.Context) error {
	for _, step := range []func(context.Context) error{
		p.checkDeclaration, p.check, p.generateSecrets, p.createJoinSecret,
		p.growClaims, p.recordReplicas, p.awaitScaleIn, p.resizeTemplates, p.scale, p.recordAcceptance,
	} {
		if err := poll(ctx, refreshInterval, step); err != nil {
			return err
		}
	}
	return nil
}

func (p *preparation) recordAcceptance(ctx context.Context) error {
	s, err := p.readState(ctx)
	if err != nil {
		return err
	}
	s.Accepted = p.Job
	s.Refused = decide.Outcome{}
	return p.writeState(ctx, s)
}

func (p *preparation) recordRefusal(ctx context.Context, reason error) error {
	s, err := p.readState(ctx)
	if err != nil {
		return err
	}
	if err := p.restorePods(ctx, s.Replicas); ignoreNotFound(err) != nil {
		return err
	}
	s.Refused = decide.Outcome{About: p.Job, Phase: decide.Failed, Reason: reason.Error()}
	return p.writeState(ctx, s)
}

// checkDeclaration refuses the mistakes that need no cluster to be found.
func (p *preparation) checkDeclaration(context.Context) error {
	_, group, declarationErr := p.db.declarationOf(&p.values)
	_, restoreErr := restoreOf(p.Restore)
	if err := errors.Join(declarationErr, restoreErr); err != nil {
		return refusal{err}
	} else if group == nil {
		return nil
	}
	if err := p.db.CheckApp(p.App); err != nil && p.db.Creates != "" {
		return refusef("database.app: %w", err)
	}
	p.passwords = slices.AppendSeq(slices.Clone(p.db.Secrets), maps.Values(group.Passwords()))
	return nil
}

// check refuses the values that could never work, before anything has changed.
func (p *preparation) check(ctx context.Context) (err error) {
	p.set, err = p.statefulSets.get(ctx, p.name)
	if ignoreNotFound(err) != nil {
		return err
	}
	stored, err := p.readState(ctx)
	if ignoreNotFound(err) != nil {
		return err
	}
	p.state = stored.State
	if stored.object == nil && p.set != nil {
		p.state.CloneOf = originalOf(p.set)
	}
	// Without hooks, a new StatefulSet may exist already. It has one pod until this Job scales it.
	isNew := p.set == nil || p.Job != "" && int(*p.set.Spec.Replicas) < p.state.Replicas
	switch isKept := p.state.Cluster != ""; {
	case isNew && isKept && p.Replicas < p.state.Replicas:
		return refusef("replicas: the cluster has %d pods: install it with all of them, and then scale it in",
			p.state.Replicas)
	case (isKept || p.set != nil) && p.state.Database != "" && p.state.Database != p.db.Name:
		return refusef("the volumes of this release belong to %s: install another release", p.state.Database)
	case stored.object != nil && (isKept || p.set != nil) && p.state.Shards != p.db.shards:
		return refusef("shards: the volumes of this release belong to the value %d, which cannot change: "+
			"install another release", p.state.Shards)
	case stored.object != nil && (isKept || p.set != nil) && !slices.Equal(p.volumeNames(), p.state.Volumes):
		return refusef("storage: the pods have the volumes %v, and can neither gain nor lose one", p.state.Volumes)
	}
	if why := p.state.WhyNotUpgrade(p.Backup, p.Restore, p.set != nil); why != "" {
		return refusef("%s", why)
	}
	return nil
}

// originalOf returns the repository that the pods of a clone read, or "" for any other release.
func originalOf(set *apps.StatefulSet) string {
	for _, container := range set.Spec.Template.Spec.InitContainers {
		for _, argument := range container.Command {
			if url, ok := strings.CutPrefix(argument, "--restore-from="); ok {
				return url
			}
		}
	}
	return ""
}

func (p *preparation) volumeNames() []string { return slices.Sorted(maps.Keys(p.Volumes)) }

// generateSecrets generates the passwords that neither Secret has.
func (p *preparation) generateSecrets(ctx context.Context) error {
	if !p.db.exists() {
		return nil
	}
	users := &core.Secret{}
	if p.ExistingSecret != "" {
		var err error
		users, err = p.secrets.get(ctx, p.ExistingSecret)
		if apierrors.IsNotFound(err) {
			return refusef("existingSecret: there is no Secret %s in the namespace %s", p.ExistingSecret, p.namespace)
		} else if err != nil {
			return err
		}
	}
	return p.changeSecret(ctx, p.name+secretsSuffix, func(own map[string][]byte, isNew bool) error {
		for _, name := range p.passwords {
			if users.Data[name] == nil && own[name] == nil {
				own[name] = []byte(rand.Text())
			}
		}
		url := cmp.Or(p.Backup, p.Restore.URL)
		if url == "" {
			return nil
		}
		repository, err := profile.ParseRepository(url)
		if err != nil {
			return refusef("backup.url or restore.url: %w", err)
		}
		lacksKeys := users.Data[profile.SecretS3Key] == nil || users.Data[profile.SecretS3Secret] == nil
		if repository.NeedsKeys() && lacksKeys {
			return refusef("existingSecret must have the keys %s and %s of the bucket",
				profile.SecretS3Key, profile.SecretS3Secret)
		}
		return p.choosePassphrase(own, bytes.TrimRight(users.Data[profile.SecretPassphrase], "\r\n"), isNew)
	})
}

// choosePassphrase puts the passphrase of the repository into the release's own Secret, which is the only one that the
// manager reads it from. given is the user's. Another passphrase would make all backups unreadable, so it cannot change
// once the database exists.
func (p *preparation) choosePassphrase(own map[string][]byte, given []byte, isNew bool) error {
	const key = profile.SecretPassphrase
	switch present := own[key]; {
	case present != nil && (len(given) == 0 || bytes.Equal(given, present)):
	case present != nil && p.state.Provisioned:
		return refusef("existingSecret: its %s differs from that of the backups, which is in the Secret %s",
			key, p.name+secretsSuffix)
	case len(given) > 0:
		own[key] = given
		if present != nil {
			own["former-"+key] = present
		}
	case p.Restore.URL != "" || isNew && p.state.Provisioned:
		return refusef("existingSecret must have the key %s of the earlier backups", key)
	default:
		own[key] = []byte(rand.Text() + rand.Text())
	}
	return nil
}

func (p *preparation) createJoinSecret(ctx context.Context) error {
	return p.changeSecret(ctx, p.name+joinSuffix, func(data map[string][]byte, _ bool) error {
		if data[bootstrapKey] == nil {
			data[bootstrapKey] = []byte(pki.NewToken().Text())
		}
		return nil
	})
}

// changeSecret lets a function add or change keys of a Secret, and creates the Secret if it is new.
func (p *preparation) changeSecret(
	ctx context.Context, name string, change func(data map[string][]byte, isNew bool) error,
) error {
	secret, err := p.secrets.get(ctx, name)
	if ignoreNotFound(err) != nil {
		return err
	}
	data := map[string][]byte{}
	if secret != nil {
		maps.Copy(data, secret.Data)
	}
	if err := change(data, secret == nil); err != nil {
		return err
	} else if secret != nil {
		return p.secrets.patchIfUnchanged(ctx, secret, "data", data)
	}
	kind := meta.TypeMeta{APIVersion: "v1", Kind: "Secret"}
	return p.secrets.create(ctx, &core.Secret{TypeMeta: kind, ObjectMeta: p.metadata(name), Data: data})
}

// metadata has the labels of the claims, so that one selector finds all that helm uninstall leaves behind.
func (p *preparation) metadata(name string) meta.ObjectMeta {
	labels := map[string]string{"cairndb.github.io/release": p.name}
	maps.Copy(labels, p.Labels)
	return meta.ObjectMeta{Name: name, Labels: labels, Annotations: p.Annotations}
}

func (p *preparation) recordReplicas(ctx context.Context) error {
	return p.setReplicas(ctx, p.Replicas)
}

func (p *preparation) setReplicas(ctx context.Context, replicas int) error {
	s, err := p.readState(ctx)
	if apierrors.IsNotFound(err) {
		first := decide.State{
			Version:  version,
			Replicas: replicas,
			Volumes:  p.volumeNames(),
			Database: p.db.Name,
			Shards:   p.db.shards,
			CloneOf:  p.state.CloneOf,
		}
		text, _ := yaml.Marshal(first) // this type cannot fail
		return p.configMaps.create(ctx, &core.ConfigMap{
			TypeMeta:   meta.TypeMeta{APIVersion: "v1", Kind: "ConfigMap"},
			ObjectMeta: p.metadata(p.name + stateSuffix),
			Data:       map[string]string{stateKey: string(text)},
		})
	} else if err != nil {
		return err
	}
	s.Version = version
	s.Replicas = replicas
	s.Volumes = p.volumeNames()
	s.Database = p.db.Name
	s.Shards = p.db.shards
	s.AcceptWeakerPromise = p.AcceptWeakerPromise
	s.ScaleIn = decide.Outcome{}
	return p.writeState(ctx, s)
}

// awaitScaleIn waits until the pods that Helm is about to delete have left the cluster.
func (p *preparation) awaitScaleIn(ctx context.Context) error {
	if p.set == nil || p.Replicas >= int(*p.set.Spec.Replicas) {
		return nil
	}
	s, err := p.readState(ctx)
	switch about := strconv.Itoa(p.Replicas); {
	case err != nil:
		return err
	case s.Replicas != p.Replicas:
		return refusef("replicas: a later command has asked for %d pods", s.Replicas)
	case s.ScaleIn.Is(about, decide.Done):
		return nil
	case s.Cluster == "" && p.state.Replicas > 0: // no cluster was founded; a state that was just lost has no replicas
		return nil
	case s.ScaleIn.Is(about, decide.Waiting):
		return errors.New(s.ScaleIn.Reason)
	case !s.ScaleIn.Is(about, decide.Failed):
		return errors.New("the manager has not reported yet")
	}
	if err := p.setReplicas(ctx, int(*p.set.Spec.Replicas)); err != nil {
		return err
	}
	return refusef("replicas: %s", s.ScaleIn.Reason)
}

// growClaims enlarges the claims, also those that earlier pods have left. None shrinks, so that a rollback works too.
func (p *preparation) growClaims(ctx context.Context) error {
	for _, volume := range p.volumeNames() {
		size, err := quantity.ParseQuantity(p.Volumes[volume])
		if err != nil {
			return refusef("storage.%s: %w", volume, err)
		}
		for ordinal := range p.Replicas {
			if err := p.growClaim(ctx, volume+"-"+p.podName(ordinal), size); err != nil {
				return err
			}
		}
	}
	return nil
}

func (p *preparation) growClaim(ctx context.Context, name string, size quantity.Quantity) error {
	claim, err := p.claims.get(ctx, name)
	if err != nil || claim.Status.Phase != core.ClaimBound || claim.Spec.Resources.Requests.Storage().Cmp(size) >= 0 {
		return ignoreNotFound(err)
	}
	slog.Info("growing a claim", "claim", name, "size", size.String())
	spec := fields{"resources": fields{"requests": fields{"storage": size}}}
	err = p.claims.patchIfUnchanged(ctx, claim, "spec", spec)
	if apierrors.IsForbidden(err) || apierrors.IsInvalid(err) {
		return refusef("storage: %w", err)
	}
	return err
}
