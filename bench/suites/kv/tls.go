package kv

import (
	"context"
	"time"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
)

// TLS returns the suite that measures the cost of TLS.
func TLS() suite.Suite {
	return suite.Suite{
		Name:    "tls",
		Summary: "Puts and gets with mutual TLS and without, for Cairn and etcd (4 minutes)",
		Method:  "Four clusters run, and 64 clients load one at a time over open connections. Only Cairn checks roles.",
		Rounds:  9,
		Length:  2 * time.Second,
		Quick:   "--rounds=1 --length=500ms",
		Run:     compareTLS,
	}
}

type tlsCase struct {
	operation string
	server    string
	clusters  map[string]*suite.Cluster // by subject
}

func (c tlsCase) String() string { return c.operation + ", " + c.server }

func compareTLS(ctx context.Context, env *suite.Env) error {
	certificate, err := cluster.NewCertificate(env.Dir)
	if err != nil {
		return err
	}
	data := load.Dataset{Keys: 10_000, ValueBytes: 128}
	var cases []tlsCase
	for _, server := range []string{suite.Cairn, suite.Etcd} {
		clusters := map[string]*suite.Cluster{}
		for subject, config := range map[string]cluster.Config{"plain": {}, "TLS": {TLS: certificate}} {
			clusters[subject], err = env.Start(ctx, server, config)
			if err != nil {
				return err
			}
			if err := data.Store(ctx, clusters[subject].Clients); err != nil {
				return err
			}
		}
		cases = append(cases, tlsCase{"put", server, clusters}, tlsCase{"get", server, clusters})
	}
	return suite.Comparison[tlsCase, string]{
		Title:    "64 clients",
		Cases:    cases,
		Subjects: []string{"plain", "TLS"},
		Measure: func(current tlsCase, subject string, out *report.Block) error {
			c := current.clusters[subject]
			return env.Measure(ctx, c, 64, data.Operations(c.Clients)[current.operation], out)
		},
	}.Run(ctx, env)
}
