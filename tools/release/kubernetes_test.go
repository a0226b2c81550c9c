package main

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	v1 "github.com/google/go-containerregistry/pkg/v1"
	apps "k8s.io/api/apps/v1"
	core "k8s.io/api/core/v1"
	policy "k8s.io/api/policy/v1"
	rbac "k8s.io/api/rbac/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	strict "sigs.k8s.io/json"
	"sigs.k8s.io/yaml"
)

const namespace = "test"

// readManifests decodes the manifests as strictly as Kubernetes does, checks how they refer to each other, and
// returns the StatefulSet. clients receives the Service for clients, and others receive any further objects.
func readManifests(t *testing.T, name string, clients *core.Service, others ...any) *apps.StatefulSet {
	var (
		set    apps.StatefulSet
		nodes  core.Service
		budget policy.PodDisruptionBudget
	)
	decodeManifests(t, name, append([]any{&set, &nodes, clients, &budget}, others...))
	for _, s := range []*meta.LabelSelector{
		set.Spec.Selector,
		budget.Spec.Selector,
		{MatchLabels: nodes.Spec.Selector},
	} {
		selector, err := meta.LabelSelectorAsSelector(s)
		if err != nil || selector.Empty() || !selector.Matches(labels.Set(set.Spec.Template.Labels)) {
			t.Errorf("selector %v does not select the pods (%v)", s, err)
		}
	}
	if nodes.Name != set.Spec.ServiceName || !nodes.Spec.PublishNotReadyAddresses ||
		set.Spec.PodManagementPolicy != apps.ParallelPodManagement {
		t.Error("the pods cannot find each other before they are ready")
	}
	node := set.Spec.Template.Spec.Containers[0]
	limit := core.EnvVar{Name: "GOMEMLIMIT", Value: node.Resources.Requests.Memory().String() + "B"}
	if !slices.Contains(node.Env, limit) {
		t.Errorf("the node does not know its memory request: want GOMEMLIMIT=%s", limit.Value)
	}
	return &set
}

func decodeManifests(t *testing.T, name string, objects []any) {
	text := readFile(t, "../../deploy/kubernetes/"+name)
	documents := strings.Split(string(text), "\n---\n")
	if len(documents) != len(objects) {
		t.Fatalf("got %d manifests, want %d", len(documents), len(objects))
	}
	for i, document := range documents {
		data, err := yaml.YAMLToJSONStrict([]byte(document))
		must(t, err)
		if problems, err := strict.UnmarshalStrict(data, objects[i]); err != nil || len(problems) > 0 {
			t.Fatalf("%T: %v %v", objects[i], err, problems)
		}
	}
}

// unpackImage unpacks the named image of the current release into root, and returns its configuration. skopeo fails if
// the image has another name, or if a digest is wrong.
func unpackImage(t *testing.T, name, root string) v1.Config {
	archive, _ := artifact(t, "current", "image.tar")
	blobs := t.TempDir()
	run(t, exec.Command("skopeo", "--insecure-policy", "copy", "docker-archive:"+archive+":"+name, "dir:"+blobs))
	var manifest v1.Manifest
	must(t, json.Unmarshal(readFile(t, blobs+"/manifest.json"), &manifest))
	var image v1.ConfigFile
	must(t, json.Unmarshal(readFile(t, filepath.Join(blobs, manifest.Config.Digest.Hex)), &image))
	must(t, os.Mkdir(root, 0o755))
	run(t, exec.Command("tar", "-xf", filepath.Join(blobs, manifest.Layers[0].Digest.Hex), "-C", root))
	return image.Config
}

// pod runs the container as the kubelet would: with a read-only image, a volume, a user and an address.
type pod struct {
	name, address, root string
	spec                core.PodSpec
	env                 map[string]string
}

// create creates the pod's file system in dir, and connects it to the bridge.
func (p *pod) create(t *testing.T, dir, image, token string) {
	c := p.spec.Containers[0]
	p.root = filepath.Join(dir, p.name)
	mount(t, p.root, "--bind", "-o", "ro", image)
	mount(t, p.root+"/proc", "-t", "proc", "proc")
	volumeOptions := fmt.Sprintf("mode=2775,gid=%d", *p.spec.SecurityContext.FSGroup)
	mount(t, p.root+c.VolumeMounts[0].MountPath, "-t", "tmpfs", "-o", volumeOptions, "tmpfs")
	run(t, exec.Command("sh", "-ec", `ip netns add $0
		ip link add $0 up master pods type veth peer eth0 netns $0
		ip -n $0 address add $1/24 dev eth0
		ip -n $0 link set eth0 up
		ip -n $0 link set lo up`, p.name, p.address))
	fields := map[string]string{"metadata.name": p.name, "metadata.namespace": namespace}
	p.env = map[string]string{}
	for _, v := range c.Env {
		switch {
		case v.ValueFrom == nil:
			p.env[v.Name] = v.Value
		case v.ValueFrom.SecretKeyRef != nil:
			p.env[v.Name] = token
		default:
			p.env[v.Name] = fields[v.ValueFrom.FieldRef.FieldPath]
		}
	}
}

// exec returns a command in the container, in whose arguments $(NAME) is expanded.
func (p *pod) exec(args ...string) *exec.Cmd {
	user := fmt.Sprintf("--userspec=%d:%d", *p.spec.SecurityContext.RunAsUser, *p.spec.SecurityContext.RunAsGroup)
	cmd := exec.Command("ip", "netns", "exec", p.name, "chroot", user, p.root)
	cmd.Env = []string{"PATH=/usr/sbin:/usr/bin"}
	for name, value := range p.env {
		cmd.Env = append(cmd.Env, name+"="+value)
	}
	expand := func(reference string) string { return p.env[strings.Trim(reference, "$()")] }
	for _, arg := range args {
		cmd.Args = append(cmd.Args, regexp.MustCompile(`\$\(\w+\)`).ReplaceAllStringFunc(arg, expand))
	}
	return cmd
}

// probe sends a probe as the kubelet does: without a client certificate, and without verifying the server's.
func (p *pod) probe(probe *core.Probe) error {
	get, ports := probe.HTTPGet, p.spec.Containers[0].Ports
	i := slices.IndexFunc(ports, func(p core.ContainerPort) bool { return p.Name == get.Port.StrVal })
	url := fmt.Sprintf("%s://%s:%d%s", get.Scheme, p.address, ports[i].ContainerPort, get.Path)
	_, err := output(curl("--insecure", url))
	return err
}

func curl(args ...string) *exec.Cmd {
	flags := []string{"--silent", "--show-error", "--fail", "--noproxy", "*", "--max-time", "30"}
	return exec.Command("curl", append(flags, args...)...)
}

func TestStatefulSet(t *testing.T) {
	dir := sandbox(t)
	var clients core.Service
	set, image := readManifests(t, "cairn.yaml", &clients), dir+"/image"
	if !labels.Equals(clients.Spec.Selector, set.Spec.Selector.MatchLabels) {
		t.Errorf("selector %v does not select the pods", clients.Spec.Selector)
	}
	c := set.Spec.Template.Spec.Containers[0]
	config := unpackImage(t, c.Image, image)
	must(t, checkOutput(exec.Command("stat", "-c", "%u:%g", image+"/var/lib/cairn"), config.User))
	token := run(t, exec.Command("chroot", "--userspec="+config.User, image,
		config.Entrypoint[0], "token", "create", "--bootstrap"))

	pods, hosts := make([]*pod, *set.Spec.Replicas), ""
	for i := range pods {
		pods[i] = &pod{
			name:    fmt.Sprint(set.Name, "-", i),
			address: fmt.Sprint("192.0.2.", 10+i),
			spec:    set.Spec.Template.Spec,
		}
		hosts += fmt.Sprintf("%s %s.%s.%s.svc\n", pods[i].address, pods[i].name, set.Spec.ServiceName, namespace)
	}
	for _, mountPoint := range []string{"/etc", "/proc", c.VolumeMounts[0].MountPath} {
		must(t, os.MkdirAll(image+mountPoint, 0o755))
	}
	must(t, os.WriteFile(image+"/etc/hosts", []byte(hosts), 0o644))
	mount(t, "/run", "-t", "tmpfs", "tmpfs") // for the names of ip netns
	run(t, exec.Command("sh", "-ec", "ip link add pods up type bridge; ip address add 192.0.2.1/24 dev pods"))
	startPod := func(p *pod) (stop func()) {
		stop = start(t, p.exec(slices.Concat(config.Entrypoint, c.Args)...))
		await(t, func() error { return p.probe(c.StartupProbe) })
		await(t, func() error { return p.probe(c.LivenessProbe) })
		return stop
	}

	var stop func()
	for i, p := range pods {
		p.create(t, dir, image, token)
		stop = startPod(p)
		if i == 0 && p.probe(c.ReadinessProbe) == nil {
			t.Error("a pod without a cluster is ready")
		}
	}
	for _, p := range pods {
		await(t, func() error { return p.probe(c.ReadinessProbe) })
	}

	// A client gets its certificate as in docs/how-to/install.md, and connects to the name of the service.
	await(t, func() error {
		add := pods[0].exec("cairn", "user", "add", "app", "--role", "readwrite", "--out", "-")
		archive, err := output(add)
		if err == nil {
			extract := exec.Command("tar", "-x", "-C", dir)
			extract.Stdin = strings.NewReader(archive)
			run(t, extract)
		}
		return err
	})
	last := pods[len(pods)-1]
	call := func(method string, args ...string) *exec.Cmd {
		args = append(args, "--cacert", dir+"/ca.crt", "--resolve", "cairn:7400:"+last.address)
		return curl(append(args, "https://cairn:7400/v3/kv/"+method)...)
	}
	cert := []string{"--cert", dir + "/client.crt", "--key", dir + "/client.key"}
	const keyValue = `{"key": "YQ==", "value": "Yg=="}`
	await(t, func() error { return checkOutput(call("put", append(cert, "-d", keyValue)...), "revision") })
	if err := checkOutput(call("put", "-d", keyValue), ""); err == nil {
		t.Error("a client without a certificate can write")
	}

	stop()
	startPod(last)
	await(t, func() error { return last.probe(c.ReadinessProbe) })
	await(t, func() error { return checkOutput(call("range", append(cert, "-d", `{"key": "YQ=="}`)...), `"Yg=="`) })
}

// TestPostgresContainerHasNoCredentials checks the example without running it. kubernetes.sh runs it.
func TestPostgresContainerHasNoCredentials(t *testing.T) {
	spec := readManifests(t, "postgres/postgres.yaml", new(core.Service),
		new(core.ServiceAccount), new(rbac.Role), new(rbac.RoleBinding)).Spec.Template.Spec
	c := spec.Containers[slices.IndexFunc(spec.Containers, func(c core.Container) bool { return c.Name == "postgres" })]
	if *spec.AutomountServiceAccountToken {
		t.Error("PostgreSQL gets the token for Kubernetes")
	}
	for _, volume := range c.VolumeMounts {
		if volume.Name == "store" || volume.Name == "account" {
			t.Errorf("PostgreSQL gets the volume %s", volume.Name)
		}
	}
	for _, variable := range c.Env {
		if variable.Name == "CAIRN_TOKEN" {
			t.Error("PostgreSQL gets the join token")
		}
	}
}
