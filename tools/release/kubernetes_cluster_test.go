package main

import (
	"archive/tar"
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-containerregistry/pkg/name"
	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/remote"
	"github.com/google/go-containerregistry/pkg/v1/tarball"
	core "k8s.io/api/core/v1"
)

const (
	kubernetesPage = "../../docs/how-to/kubernetes.md"
	testRegistry   = "registry.test:5000"
)

// testValues adapt the chart to small machines, and shorten the gates. They change nothing about a failover.
const testValues = `
image: {registry: ` + testRegistry + `, tag: %q}
database: {cpu: 100m, memory: 512Mi}
node: {cpu: 100m}
storage: {wal: 10Gi}
backup: {ca: %q}
rollout: {bake: 3s, deadline: 90s}
cluster: {groups: {pg: {settings: {parameters: {shared_buffers: 64MB}}}}}
`

// namespace is a namespace in the cluster of kubernetes.sh, with the restricted Pod Security Standard.
type namespace struct {
	t    *testing.T
	name string
	dir  string // in which the commands run
	tag  string // of the good image
	env  []string
}

// unusedBlocks has the shell blocks of kubernetesPage that no test has run yet.
type unusedBlocks map[string]bool

func readPage(t *testing.T) unusedBlocks {
	page := unusedBlocks{}
	for _, block := range regexp.MustCompile("(?s)```sh\n(.*?)\n```").FindAllSubmatch(readFile(t, kubernetesPage), -1) {
		page[string(block[1])] = true
	}
	return page
}

func newNamespace(t *testing.T, tag string) *namespace {
	n := &namespace{t: t, name: fmt.Sprint("test-", time.Now().UnixMilli()), dir: t.TempDir(), tag: tag}
	sources, err := filepath.Abs("../..")
	must(t, err)
	n.env = append(os.Environ(), "KUBECONFIG="+n.dir+"/kubeconfig", "PATH="+sources+"/tools/release:"+os.Getenv("PATH"),
		"AWS_ACCESS_KEY_ID="+s3Key, "AWS_SECRET_ACCESS_KEY="+s3Pass, "CHART="+sources+"/deploy/chart",
		"REGISTRY="+testRegistry)
	ca := readFile(t, os.Getenv("CLUSTER_DIR")+"/s3.crt")
	must(t, os.WriteFile(n.dir+"/test.yaml", fmt.Appendf(nil, testValues, tag, ca), 0o644))
	n.run(fmt.Sprintf(`kubectl --kubeconfig $CLUSTER_DIR/kubeconfig config view --raw --flatten >kubeconfig
		chmod 600 kubeconfig
		kubectl create namespace %[1]s
		kubectl label namespace %[1]s pod-security.kubernetes.io/enforce=restricted
		kubectl config set-context --current --namespace %[1]s`, n.name))
	t.Cleanup(func() {
		if !t.Failed() {
			n.t = t
			n.run("kubectl delete namespace " + n.name)
		}
	})
	return n
}

func (n *namespace) shell(script string) *exec.Cmd {
	cmd := exec.Command("bash", "-euo", "pipefail", "-c", script)
	cmd.Dir, cmd.Env = n.dir, n.env
	return cmd
}

func (n *namespace) run(script string) string {
	n.t.Helper()
	return run(n.t, n.shell(script))
}

// wantRefusal runs a script that must fail, and print a text that matches a pattern.
func (n *namespace) wantRefusal(script, pattern string) {
	n.t.Helper()
	out, err := n.shell(script).CombinedOutput()
	if err == nil || !regexp.MustCompile(pattern).Match(out) {
		n.t.Fatalf("%s: got the error %v and\n%s\nwant a failure with %q", script, err, out, pattern)
	}
	n.t.Logf("refused: %s", regexp.MustCompile(".*"+pattern+".*").Find(out))
}

// block returns the only shell block of the page that contains a text, adapted to the test cluster.
func (n *namespace) block(page unusedBlocks, text string) string {
	n.t.Helper()
	lacksText := func(block string) bool { return !strings.Contains(block, text) }
	found := slices.DeleteFunc(slices.Collect(maps.Keys(page)), lacksText)
	if len(found) != 1 {
		n.t.Fatalf("%s: got %d blocks with %q, want 1", kubernetesPage, len(found), text)
	}
	page[found[0]] = false
	install, image := regexp.MustCompile(`helm install \S+ \S+`), regexp.MustCompile(`\$REGISTRY/(\S+):\S+`)
	script := install.ReplaceAllString(found[0], "$0 -f test.yaml")
	script = image.ReplaceAllString(script, testRegistry+"/$1:"+n.tag)
	return strings.NewReplacer("deploy/chart", "$CHART", "s3://bucket/shop", n.bucket()).Replace(script)
}

// bucket returns the URL of the namespace's repository, quoted for the shell.
func (n *namespace) bucket() string {
	return "'s3://backups/" + n.name + "?endpoint=s3.test:8333&style=path'"
}

// upgrade returns the command that changes some values of a release.
func upgrade(release, values string) string {
	return "helm upgrade " + release + " $CHART --reset-then-reuse-values --wait --timeout 10m --set " + values
}

// get decodes the output of kubectl get.
func (n *namespace) get(what string, object any) {
	n.t.Helper()
	must(n.t, json.Unmarshal([]byte(n.run("kubectl get -o json "+what)), object))
}

func (n *namespace) secret(name string) map[string][]byte {
	n.t.Helper()
	var s core.Secret
	n.get("secret "+name, &s)
	return s.Data
}

func (n *namespace) pods(release string) []core.Pod {
	n.t.Helper()
	var list core.PodList
	n.get("pods -l cairndb.github.io/release="+release, &list)
	return list.Items
}

// uids returns a text that changes whenever a pod is replaced.
func (n *namespace) uids(release string) (all string) {
	for _, p := range n.pods(release) {
		all += string(p.UID) + " "
	}
	return all
}

func isReady(p core.Pod) bool {
	return p.DeletionTimestamp == nil && slices.ContainsFunc(p.Status.Conditions, func(c core.PodCondition) bool {
		return c.Type == core.PodReady && c.Status == core.ConditionTrue
	})
}

// awaitWell waits until a release has all its pods, they are ready, and Cairn finds no problem.
func (n *namespace) awaitWell(release string) {
	n.t.Helper()
	await(n.t, func() error {
		want := n.run("kubectl get statefulset -o jsonpath={.spec.replicas} " + release)
		ready := slices.DeleteFunc(n.pods(release), func(p core.Pod) bool { return !isReady(p) })
		if fmt.Sprint(len(ready)) != want {
			return fmt.Errorf("%d of %s pods are ready:\n%s", len(ready), want, n.run("kubectl get pods"))
		}
		return checkOutput(n.shell("kubectl exec "+release+"-0 -- cairn status 2>&1 || true"), "No problems found")
	})
}

// machineOf returns the start of the command that injects a fault into the machine of a pod.
func machineOf(p core.Pod) string {
	return "kubernetes.sh machine " + strings.TrimPrefix(p.Spec.NodeName, "m")
}

// pushImages pushes an image under a tag that depends on its content, and returns that tag. It also pushes the image
// with a harmless change as TAG-next, and with each set of changed files as TAG-NAME.
func pushImages(t *testing.T, repository, archive string, variants map[string]tree) (tag string) {
	image, err := tarball.ImageFromPath(archive, nil)
	must(t, err)
	id, err := image.ConfigName()
	must(t, err)
	tag = "t" + id.Hex[:8]
	reference := func(tag string) name.Tag {
		r, err := name.NewTag(testRegistry+"/"+repository+":"+tag, name.Insecure)
		must(t, err)
		return r
	}
	if _, err := remote.Head(reference(tag)); err != nil {
		must(t, remote.Write(reference(tag), image))
	}
	image, err = remote.Image(reference(tag)) // whose layers need not be compressed again
	must(t, err)
	variants["next"] = tree{"next": {Mode: 0o644}}
	for suffix, files := range variants {
		must(t, remote.Write(reference(tag+"-"+suffix), withFiles(t, image, files)))
	}
	return tag
}

func withFiles(t *testing.T, image v1.Image, files tree) v1.Image {
	var archive bytes.Buffer
	w := tar.NewWriter(&archive)
	for path, f := range files {
		must(t, w.WriteHeader(&tar.Header{Name: path, Mode: int64(f.Mode & fs.ModePerm), Size: int64(len(f.Data))}))
		_, err := w.Write(f.Data)
		must(t, err)
	}
	must(t, w.Close())
	layer, err := tarball.LayerFromOpener(func() (io.ReadCloser, error) {
		return io.NopCloser(bytes.NewReader(archive.Bytes())), nil
	})
	must(t, err)
	image, err = mutate.AppendLayers(image, layer)
	must(t, err)
	return image
}
