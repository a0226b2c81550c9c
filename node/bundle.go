package node

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"runtime/pprof"

	"github.com/cairndb/cairn/node/server"
)

// bundleFiles implements service.Parts.Bundle. It keeps secrets out of the support bundle by listing each file and
// field that may go in. It does not try to recognize secrets.
func (n *Node) bundleFiles(m *member) func(since int64, add func(name string, data []byte) error) error {
	return func(since int64, add func(string, []byte) error) error {
		var goroutines bytes.Buffer
		// This format omits the arguments of calls, which may be secret, and hardly pauses the process.
		_ = pprof.Lookup("goroutine").WriteTo(&goroutines, 1)
		config, err := json.MarshalIndent(n.cfg.publicSettings(), "", "  ")
		if err != nil {
			return err
		}
		if err := add("goroutines.txt", goroutines.Bytes()); err != nil {
			return err
		}
		if err := add("config.json", config); err != nil {
			return err
		}
		scrape, _ := http.NewRequest(http.MethodGet, "/metrics", nil) // the arguments are valid
		var metrics responseBuffer
		server.MetricsHandler(n.readMetrics, n.cfg.Logger).ServeHTTP(&metrics, scrape)
		if err := add("metrics.txt", metrics.Bytes()); err != nil {
			return err
		}
		i := 0
		for pass := range m.passes.Read(since, math.MaxInt64) {
			if err := add(fmt.Sprintf("passes/%d-%d.json.gz", pass.UnixMicros, i), pass.Data); err != nil {
				return err
			}
			i++
		}
		if dropped := m.passes.Dropped(); dropped > 0 {
			return add("passes-dropped.txt", fmt.Appendln(nil, dropped))
		}
		return nil
	}
}

// publicSettings returns the settings that are safe to include in a support bundle.
func (c *Config) publicSettings() map[string]any {
	groups := map[string]string{}
	for _, g := range c.Shards {
		groups[g.Name] = g.Endpoint
	}
	return map[string]any{
		"store":             c.StoreDir,
		"name":              c.Name,
		"listen":            c.Listen,
		"advertise":         c.Advertise,
		"join":              c.Join,
		"bootstrap_expect":  c.BootstrapExpect,
		"replace_lost":      c.ReplaceLost,
		"locality":          c.Locality,
		"attributes":        c.Attributes,
		"shard_groups":      groups,
		"version":           c.Version,
		"insecure":          c.Security.Insecure,
		"secure":            c.Security.Secure,
		"has_token":         c.Security.Token != "",
		"cert":              c.Security.CertFile,
		"max_request_bytes": c.MaxRequestBytes,
		"max_txn_ops":       c.MaxTxnOps,
		"loops":             c.Loops,
		"listen_keyspace":   c.ListenKeyspace,
		"quota_bytes":       c.QuotaBytes,
		"retention":         c.Retention,
		"unsafe_testing":    c.UnsafeTesting,
		"support_interval":  c.supportInterval().String(),
		"support_duration":  c.SupportDuration.String(),
		"stop_timeout":      c.StopTimeout.String(),
	}
}

// responseBuffer is an http.ResponseWriter that keeps the body.
type responseBuffer struct{ bytes.Buffer }

// Header implements http.ResponseWriter.
func (*responseBuffer) Header() http.Header { return http.Header{} }

// WriteHeader implements http.ResponseWriter.
func (*responseBuffer) WriteHeader(int) {}
