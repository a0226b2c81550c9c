package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"go.yaml.in/yaml/v3"
	core "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"github.com/cairndb/cairn/cmd/cairn-kube/internal/decide"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard/profile"
)

const (
	// memberFile has the decide.Member of the store. The sidecar writes it when the node has joined.
	memberFile = storeDir + "/kubernetes.yaml"
	// walMarker is a file on the volumes of both the data and the WAL, which tells a new WAL volume from the old one.
	walMarker = ".has-wal-volume"
	// nodePort is the port of each node, as in the chart.
	nodePort = "7400"
)

// nodeSettings are the settings of cairn start that the chart cannot know.
type nodeSettings struct {
	Locality        string   `yaml:"locality,omitempty"`
	Join            []string `yaml:"join,omitempty"`
	Token           string   `yaml:"token,omitempty"`
	BootstrapExpect int      `yaml:"bootstrap-expect,omitempty"`
	ReplaceLost     bool     `yaml:"replace-lost,omitempty"`
}

// podInit is one run of the init container.
type podInit struct {
	*release
	machine  string // of which the zone is read; empty: the node has no locality
	host     string // the DNS name of this pod
	memory   int64  // the limit of the database's container, in bytes
	backup   string // the URL of the repository that the agent writes
	original string // that of the repository that it only reads
	backupCA string
	hasWAL   bool

	began    time.Time
	reported volumeReport
	restored map[decide.Recovery]string // the IDs of the clusters that this run has created
	settings nodeSettings
}

// volumeReport is what a pod that is not a member says in its annotations.
type volumeReport struct {
	request  decide.Request
	snapshot string // see decide.Pod
}

func newInit() *cobra.Command {
	c := &cobra.Command{Use: "init", Short: "Prepare the volumes and the settings of a pod"}
	p := &podInit{began: time.Now(), restored: map[decide.Recovery]string{}}
	c.Flags().StringVar(&p.machine, "zone-of", "", "give the node the zone of the Kubernetes node `NAME`")
	c.Flags().StringVar(&p.host, "host", "", "the DNS `NAME` of this pod")
	c.Flags().Int64Var(&p.memory, "memory", 0, "size the database for a container with this many `BYTES`")
	c.Flags().StringVar(&p.backup, "backup", "", "keep the backups at `URL`")
	c.Flags().StringVar(&p.original, "restore-from", "", "only read the backups at `URL`, for a clone")
	c.Flags().StringVar(&p.backupCA, "backup-ca", "", "verify the object store with the CAs in `FILE`")
	c.Flags().BoolVar(&p.hasWAL, "wal", false, "keep the WAL on its own volume")
	return withRelease(c, func(ctx context.Context, r *release) error {
		p.release = r
		return p.run(ctx)
	})
}

func (p *podInit) run(ctx context.Context) error {
	for ordinal := range decide.MaxFounders {
		p.joinThrough(p.podName(ordinal))
	}
	if err := poll(ctx, refreshInterval, p.readZone); err != nil {
		return err
	}
	if err := poll(ctx, time.Second, p.prepareNode); err != nil {
		return err
	}
	if err := writeYAML(nodeFile, p.settings); err != nil || !p.db.exists() {
		return err
	}
	if err := os.MkdirAll(snapshotDir, 0o700); err != nil { // the kubelet would create it for root
		slog.Warn("the node may be unable to save snapshots", "error", err)
	}
	if err := p.checkWALVolume(); err != nil {
		return err
	}
	return p.writeAgentFile()
}

// joinThrough adds a pod to those that the node asks for the cluster.
func (p *podInit) joinThrough(pod string) {
	address := net.JoinHostPort(pod+strings.TrimPrefix(p.host, p.pod), nodePort)
	if pod != "" && !slices.Contains(p.settings.Join, address) {
		p.settings.Join = append(p.settings.Join, address)
	}
}

func (p *podInit) readZone(ctx context.Context) error {
	if p.machine == "" {
		return nil
	}
	machine, err := p.machines.get(ctx, p.machine)
	if err == nil && machine.Labels[core.LabelTopologyZone] != "" {
		p.settings.Locality = "zone=" + machine.Labels[core.LabelTopologyZone]
	}
	return err
}

// prepareNode chooses the settings with which the node becomes a member. It fails while the pod has to wait.
func (p *podInit) prepareNode(ctx context.Context) error {
	if err := p.recoverStore(ctx); err != nil {
		return err
	}
	start, member, state, err := p.howToStart(ctx)
	if err != nil {
		return err
	} else if start == decide.Resume { // an earlier attempt, or an earlier container, may have found no store
		return p.report(ctx, volumeReport{request: decide.Joining})
	}
	tokens, err := p.secrets.get(ctx, p.name+joinSuffix)
	if err != nil {
		return err
	}
	isUnknown := member == nil && exists(storeDir) // the pod has ended before its sidecar could write memberFile
	switch {
	case start == decide.Bootstrap:
		p.settings.Token = string(tokens.Data[bootstrapKey])
		p.settings.BootstrapExpect = decide.Founders(state.Replicas)
	case string(tokens.Data[podUIDKey]) == os.Getenv("POD_UID"):
		p.settings.Token = string(tokens.Data[tokenKey])
		p.settings.ReplaceLost = true
		p.joinThrough(string(tokens.Data[issuerKey])) // after a restore, it may be the only member
	case isUnknown && time.Since(p.began) > unknownStoreWait:
		p.settings.Token = string(tokens.Data[bootstrapKey]) // a member ignores it, and another node waits
	default:
		return p.requestToken(ctx, state)
	}
	// The request ends before the node starts, so that a pod with a running node never counts as empty.
	if err := p.report(ctx, volumeReport{request: decide.Joining}); err != nil || isUnknown {
		return err
	}
	// The database goes first, because the store is the evidence that it belongs to a former node. A restored cluster
	// needs it, until it has counted the copies.
	if state.Rediscovery != decide.Waiting {
		if err := setAside(p.db.agentDir()); err != nil {
			return err
		}
	}
	return setAside(storeDir)
}

// howToStart also returns the facts of its decision.
func (r *release) howToStart(ctx context.Context) (_ decide.Start, m *decide.Member, s storedState, err error) {
	if err := readYAML(memberFile, &m); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return 0, nil, s, err
	}
	s, err = r.readState(ctx)
	if isLost := apierrors.IsNotFound(err); err != nil && (!isLost || m == nil) { // a member can start without it
		return 0, nil, s, err
	}
	ordinal, _ := decide.Ordinal(r.name, r.pod) // the StatefulSet has named the pod
	return decide.HowToStart(ordinal, m, s.State), m, s, nil
}

// requestToken asks the manager for a token, and returns the reason for waiting.
func (p *podInit) requestToken(ctx context.Context, s storedState) error {
	if err := p.report(ctx, p.findVolumes()); err != nil {
		return err
	}
	switch ordinal, _ := decide.Ordinal(p.name, p.pod); {
	case ordinal >= s.Replicas:
		return fmt.Errorf("the release has %d pods: change that with helm upgrade --set replicas=N", s.Replicas)
	case s.Admission != "":
		return errors.New(s.Admission)
	}
	return errors.New("this pod needs a join token, which only a majority of the members can create")
}

func (p *podInit) findVolumes() volumeReport {
	found := volumeReport{request: decide.Empty, snapshot: newestSnapshot()}
	if exists(storeDir) {
		found.request = decide.HasFiles
	} else if exists(p.db.agentDir()) {
		found.request = decide.HasData
	}
	return found
}

// report sets the annotations of the pod, unless it has them.
func (p *podInit) report(ctx context.Context, r volumeReport) error {
	if r == p.reported {
		return nil
	}
	p.reported = volumeReport{} // a request that fails may still take effect
	if err := p.setRequest(ctx, r); err != nil {
		return err
	}
	p.reported = r
	return nil
}

// checkWALVolume sets the database aside if its WAL is gone. It is then cloned again.
func (p *podInit) checkWALVolume() error {
	ofData, ofWAL := filepath.Join(dataVolume, walMarker), filepath.Join(walVolume, walMarker)
	if !p.hasWAL || exists(ofData) && exists(ofWAL) {
		return nil
	}
	if exists(ofData) {
		if err := setAside(p.db.agentDir()); err != nil {
			return err
		}
	}
	if err := platform.WriteFile(ofWAL, nil, 0o644); err != nil {
		return err
	}
	return platform.WriteFile(ofData, nil, 0o644)
}

func (p *podInit) writeAgentFile() error {
	file, err := p.agentKeys()
	if err != nil {
		return err
	}
	return writeYAML(p.db.agentFile(), file)
}

// agentKeys returns the content of the agent's file.
func (p *podInit) agentKeys() (fields, error) {
	text, err := profile.Values{Memory: p.memory, Shards: p.db.shards}.Expand(p.db.Pod.File)
	file := fields{}
	if err := errors.Join(err, yaml.Unmarshal([]byte(text), &file)); err != nil {
		return nil, fmt.Errorf("the profile of %s: %w", p.db.Name, err)
	}
	file["directory"] = p.db.agentDir()
	file["listen"] = net.JoinHostPort(p.host, strconv.Itoa(p.db.Port))
	file["http"] = fmt.Sprint(":", p.db.HTTPPort)
	for key, port := range p.db.Ports {
		file[key] = fmt.Sprint(":", port)
	}
	if p.hasWAL {
		file[p.db.Pod.WALKey] = walVolume
	}
	for key, repository := range map[string]string{"backup": p.backup, "restore_from": p.original} {
		if repository == "" {
			continue
		}
		u, err := url.Parse(repository)
		if err != nil {
			return nil, err
		}
		if p.backupCA != "" {
			query := u.Query()
			query.Set("ca", p.backupCA)
			u.RawQuery = query.Encode()
		}
		file[key] = fields{"url": u.String()}
	}
	return file, nil
}

// setAside renames a directory, if it exists. Only an operator deletes the result.
func setAside(dir string) error {
	if !exists(dir) {
		return nil
	}
	aside := dir + ".set-aside-" + time.Now().UTC().Format("20060102T150405Z")
	slog.Warn("setting a directory aside, because its node or its WAL is gone", "path", aside)
	return moveDir(dir, aside)
}

// exists reports false only if a path is known to be absent.
func exists(path string) bool {
	_, err := os.Lstat(path)
	return !errors.Is(err, fs.ErrNotExist)
}

func readYAML(path string, value any) error {
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	return yaml.Unmarshal(text, value)
}

// writeYAML writes a file that the other containers of the pod can read if they mount its volume.
func writeYAML(path string, value any) error {
	text, err := yaml.Marshal(value)
	if err != nil {
		return err
	}
	return platform.WriteFile(path, text, 0o640)
}
