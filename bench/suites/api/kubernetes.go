package api

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/pflag"
	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
	"github.com/cairndb/cairn/internal/freeport"
)

const (
	objectsPath = "/api/v1/namespaces/default/configmaps"
	kubeWriters = 16
	kubeToken   = "bench"
	// kubeUpdates is the number of updates in a block.
	kubeUpdates = 2000
)

// apiServer is a kube-apiserver on a cluster.
type apiServer struct {
	*suite.Cluster
	ctx     context.Context
	data    load.Dataset
	command []string
	address string
	http    *http.Client
	process *cluster.Process
	updates int // so far
}

// kubeCase is a case of the comparison.
type kubeCase struct {
	name string
	run  func(*apiServer) error
}

// objectList is a page of a list, without the objects' data.
type objectList struct {
	Metadata struct{ Continue, ResourceVersion string }
	Items    []struct{}
}

// Kubernetes returns the suite that runs Kubernetes' API server on both systems.
func Kubernetes() suite.Suite {
	var binary string
	var servers []string
	data := load.Dataset{}
	return suite.Suite{
		Name:    "kubernetes",
		Summary: "The start, lists and updates of a kube-apiserver, compared with etcd (10 minutes)",
		Method: `
Each cluster gets a kube-apiserver, which stores ConfigMaps. A start lasts until the server is ready and has
loaded them into its watch cache. A list asks for pages of 500, and only for the objects' metadata, which the
API server cuts from the whole objects. The updates come from 16 clients, and last until a watch has reported
all 2,000. The API server answers lists from its cache, so a second table shows them with --watch-cache=false.

The CPU time is that of the three servers of the store.`,
		Rounds: 5,
		Quick:  "--objects=1000 --rounds=1",
		Flags: func(f *pflag.FlagSet) {
			f.StringVar(&binary, "apiserver", "kube-apiserver", "`path` of the API server")
			f.StringSliceVar(&servers, "servers", []string{suite.Cairn, suite.Etcd}, "the last one is the baseline")
			f.IntVar(&data.Keys, "objects", 20_000, "number of objects")
			f.IntVar(&data.ValueBytes, "object-bytes", 10_000, "size of the data of an object")
		},
		Run: func(ctx context.Context, env *suite.Env) error {
			return compareAPIServers(ctx, env, binary, servers, data)
		},
	}
}

func (c kubeCase) String() string { return c.name }

func compareAPIServers(ctx context.Context, env *suite.Env, binary string, stores []string, data load.Dataset) error {
	clusters, err := env.StartAll(ctx, stores)
	if err != nil {
		return err
	}
	var servers []*apiServer
	for _, c := range clusters {
		s, err := newAPIServer(ctx, c, binary, data)
		if err != nil {
			return err
		}
		defer s.stop()
		if err := s.restart(); err != nil {
			return err
		}
		if err := s.write(http.MethodPost, data.Keys); err != nil {
			return err
		}
		servers = append(servers, s)
	}
	list := kubeCase{"list", (*apiServer).list}
	comparison := suite.Comparison[kubeCase, *apiServer]{
		Title:    fmt.Sprintf("kube-apiserver with %d objects of %d bytes", data.Keys, data.ValueBytes),
		Cases:    []kubeCase{{"start", (*apiServer).restart}, list, {"updates", (*apiServer).updateAndWatch}},
		Subjects: servers,
		Baseline: len(servers) - 1,
		Measure: func(c kubeCase, s *apiServer, out *report.Block) error {
			var total cost
			if err := total.add(s.Cluster, func() error { return c.run(s) }); err != nil {
				return err
			}
			total.record(out)
			return nil
		},
	}
	if err := comparison.Run(ctx, env); err != nil {
		return err
	}
	for _, s := range servers {
		s.command = append(s.command, "--watch-cache=false")
		if err := s.restart(); err != nil {
			return err
		}
	}
	comparison.Title, comparison.Cases = "The same without the watch cache", []kubeCase{list}
	return comparison.Run(ctx, env)
}

func newAPIServer(ctx context.Context, c *suite.Cluster, binary string, data load.Dataset) (*apiServer, error) {
	addresses, err := freeport.Reserve(1)
	if err != nil {
		return nil, err
	}
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		return nil, err
	}
	host, port, err := net.SplitHostPort(addresses[0])
	keyFile, tokenFile := filepath.Join(c.Dir, "accounts.key"), filepath.Join(c.Dir, "tokens")
	keyText := pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key)})
	err = errors.Join(err, os.WriteFile(keyFile, keyText, 0o600),
		os.WriteFile(tokenFile, []byte(kubeToken+",bench,bench,system:masters\n"), 0o600))
	return &apiServer{
		Cluster: c,
		ctx:     ctx,
		data:    data,
		address: addresses[0],
		command: []string{
			binary,
			"--etcd-servers=http://" + strings.Join(c.Endpoints(), ",http://"),
			"--bind-address=" + host, "--secure-port=" + port, "--advertise-address=192.0.2.1",
			"--cert-dir=" + c.Dir, "--token-auth-file=" + tokenFile,
			"--service-account-issuer=https://bench", "--service-cluster-ip-range=10.96.0.0/24",
			"--service-account-key-file=" + keyFile, "--service-account-signing-key-file=" + keyFile,
		},
		http: &http.Client{Transport: &http.Transport{
			TLSClientConfig:     &tls.Config{InsecureSkipVerify: true}, // the certificate is self-signed
			MaxIdleConnsPerHost: kubeWriters,
			DisableCompression:  true,
		}},
	}, err
}

func (s *apiServer) stop() {
	if s.process != nil {
		s.process.Kill()
	}
}

// restart returns when the server is ready, and its watch cache has all objects. Until then, the server refuses lists
// that only the cache may answer.
func (s *apiServer) restart() (err error) {
	s.stop()
	s.process, err = cluster.StartProcess(exec.Command(s.command[0], s.command[1:]...), s.Dir+"/apiserver.log")
	if err != nil {
		return err
	}
	const fromCache = objectsPath + "?resourceVersion=0&fieldSelector=metadata.name%3Dnone"
	return load.Poll(s.ctx, 50*time.Millisecond, 3*time.Minute, func(ctx context.Context) error {
		for _, path := range []string{"/readyz", "/api/v1/namespaces/default", fromCache} {
			if err := s.request(ctx, http.MethodGet, path, nil /* body */, discard); err != nil {
				return cmp.Or(s.process.Err(), err)
			}
		}
		return nil
	})
}

// request sends a request, and passes the body of a successful response to read. Objects come without their data.
func (s *apiServer) request(ctx context.Context, method, path string, body []byte, read func(io.Reader) error) error {
	req, err := http.NewRequestWithContext(ctx, method, "https://"+s.address+path, bytes.NewReader(body))
	if err != nil {
		return err
	}
	kind := "PartialObjectMetadata"
	if method == http.MethodGet && strings.HasPrefix(path, objectsPath) && !strings.Contains(path, "watch=") {
		kind += "List"
	}
	req.Header.Set("Accept", "application/json;g=meta.k8s.io;v=v1;as="+kind)
	req.Header.Set("Authorization", "Bearer "+kubeToken)
	req.Header.Set("Content-Type", "application/json")
	resp, err := s.http.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode >= http.StatusMultipleChoices {
		text, err := io.ReadAll(resp.Body)
		return errors.Join(fmt.Errorf("%s %s: %s: %s", method, path, resp.Status, text), err)
	}
	return read(resp.Body)
}

func discard(r io.Reader) error { return errorOf(io.Copy(io.Discard, r)) }

// write creates or replaces n objects, which are spread over all.
func (s *apiServer) write(method string, n int) error {
	s.updates += n
	return load.ForEach(s.ctx, n, kubeWriters, func(ctx context.Context, i int) error {
		name, path := fmt.Sprint("object-", i*s.data.Keys/n), objectsPath
		if method == http.MethodPut {
			path += "/" + name
		}
		text := base64.StdEncoding.EncodeToString(s.data.Value(s.updates + i))[:s.data.ValueBytes]
		body := fmt.Appendf(nil, `{"metadata":{"name":%q},"data":{"text":"%s"}}`, name, text)
		return s.request(ctx, method, path, body, discard)
	})
}

func (s *apiServer) page(limit int, token string) (page objectList, err error) {
	path := fmt.Sprintf("%s?limit=%d&continue=%s", objectsPath, limit, url.QueryEscape(token))
	err = s.request(s.ctx, http.MethodGet, path, nil /* body */, func(r io.Reader) error {
		return json.NewDecoder(r).Decode(&page)
	})
	return page, err
}

func (s *apiServer) list() error {
	for objects, token := 0, ""; ; {
		page, err := s.page(pageKeys, token)
		objects, token = objects+len(page.Items), page.Metadata.Continue
		if err != nil || token == "" {
			return cmp.Or(err, want("objects", objects, s.data.Keys))
		}
	}
}

func (s *apiServer) updateAndWatch() error {
	now, err := s.page(1 /* limit */, "" /* token */)
	if err != nil {
		return err
	}
	updates := min(kubeUpdates, s.data.Keys)
	receive := func(r io.Reader) error {
		events := json.NewDecoder(r)
		for i := range updates {
			var event struct{ Type string }
			if err := events.Decode(&event); err != nil || event.Type != "MODIFIED" {
				return errors.Join(fmt.Errorf("event %d has the type %q, want MODIFIED", i, event.Type), err)
			}
		}
		return nil
	}
	group, ctx := errgroup.WithContext(s.ctx)
	path := objectsPath + "?watch=true&resourceVersion=" + now.Metadata.ResourceVersion
	group.Go(func() error { return s.request(ctx, http.MethodGet, path, nil /* body */, receive) })
	group.Go(func() error { return s.write(http.MethodPut, updates) })
	return group.Wait()
}
