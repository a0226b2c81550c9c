package main

import (
	"context"
	"fmt"
	"strings"
	"testing"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/dynamic"

	"github.com/cairndb/cairn/shard/profile"
)

func TestPassphraseOfExistingBackupsNeverChanges(t *testing.T) {
	const refused, generated = "refused", "generated"
	for name, c := range map[string]struct {
		present, given              string
		provisioned, restore, isNew bool
		want                        string
	}{
		"first installation":               {isNew: true, want: generated},
		"backups are added later":          {provisioned: true, want: generated},
		"the user has one":                 {given: "theirs", isNew: true, want: "theirs"},
		"the user drops it":                {present: "theirs", provisioned: true, want: "theirs"},
		"the user changes it":              {present: "ours", given: "theirs", provisioned: true, want: refused},
		"the user brings it for a restore": {present: "ours", given: "theirs", restore: true, want: "theirs"},
		"a restore without one":            {restore: true, isNew: true, want: refused},
		"the Secret was deleted":           {provisioned: true, isNew: true, want: refused},
	} {
		p := &preparation{release: &release{name: "shop"}}
		if c.restore {
			p.Restore.URL = "s3://bucket/shop"
		}
		p.state.Provisioned = c.provisioned
		own := map[string][]byte{}
		if c.present != "" {
			own[profile.SecretPassphrase] = []byte(c.present)
		}
		err := p.choosePassphrase(own, []byte(c.given), c.isNew)
		got := string(own[profile.SecretPassphrase])
		if err != nil {
			got = refused
		} else if len(got) > 50 {
			got = generated
		}
		if got != c.want {
			t.Errorf("%s: got %s, want %s", name, got, c.want)
		}
	}
}

// oneObject is a resource that has one object, or none if its JSON is empty.
type oneObject struct {
	dynamic.ResourceInterface
	json string
}

func (o oneObject) Get(
	_ context.Context, name string, _ meta.GetOptions, _ ...string,
) (*unstructured.Unstructured, error) {
	if o.json == "" {
		return nil, apierrors.NewNotFound(schema.GroupResource{}, name)
	}
	object := &unstructured.Unstructured{}
	return object, object.UnmarshalJSON([]byte(o.json))
}

// patchedObject also records the patches that it gets.
type patchedObject struct {
	oneObject
	patches *[]string
}

func (o patchedObject) Patch(
	_ context.Context, _ string, _ types.PatchType, patch []byte, _ meta.PatchOptions, _ ...string,
) (*unstructured.Unstructured, error) {
	*o.patches = append(*o.patches, string(patch))
	return nil, nil
}

func TestRefusalRestoresOnlyPodsThatWereRemoved(t *testing.T) {
	for _, c := range []struct {
		generation, replicas int
		want                 bool
	}{{5, 1, true}, {5, 3, false}, {1, 1, false}} {
		const format = `{"kind": "StatefulSet", "metadata": {"generation": %d}, "spec": {"replicas": %d}}`
		set := oneObject{json: fmt.Sprintf(format, c.generation, c.replicas)}
		var patches []string
		p := &preparation{release: &release{name: "shop"}}
		p.statefulSets.ResourceInterface = patchedObject{set, &patches}
		must(t, p.restorePods(t.Context(), 3))
		if got := strings.Contains(fmt.Sprint(patches), `"replicas":3`); got != c.want {
			t.Errorf("%+v: got the patches %v", c, patches)
		}
	}
}

func TestCloneIsRecognizedAfterLossOfState(t *testing.T) {
	p := &preparation{release: &release{name: "staging"}}
	p.configMaps.ResourceInterface = oneObject{}
	p.statefulSets.ResourceInterface = oneObject{json: `{"kind": "StatefulSet", "spec": {"template": {"spec":
		{"initContainers": [{"command": ["cairn-kube", "init", "--restore-from=s3://bucket/shop"]}]}}}}`}
	for backup, want := range map[string]string{
		"s3://bucket/shop":    "choose another path",
		"":                    "keep restore.url",
		"s3://bucket/staging": "<nil>",
	} {
		p.Backup = backup
		if got := fmt.Sprint(p.check(t.Context())); !strings.Contains(got, want) {
			t.Errorf("backup.url %q: got %s, want %q in it", backup, got, want)
		}
	}
}

func TestShardsOfReleaseCannotChange(t *testing.T) {
	p := &preparation{release: &release{name: "shop"}}
	p.statefulSets.ResourceInterface = oneObject{}
	p.configMaps.ResourceInterface = oneObject{json: `{"kind": "ConfigMap", "data":
		{"state.yaml": "{cluster: abc, replicas: 3, shards: 12}"}}`}
	p.Replicas = 3
	for shards, want := range map[int]string{12: "<nil>", 0: "cannot change", 6: "cannot change"} {
		p.db.shards = shards
		if got := fmt.Sprint(p.check(t.Context())); !strings.Contains(got, want) {
			t.Errorf("%d shards: got %s, want %q in it", shards, got, want)
		}
	}
}
