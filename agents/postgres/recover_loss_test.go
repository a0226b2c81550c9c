//go:build servers

package postgres_test

import (
	"os"
	"path/filepath"
	"regexp"
	"testing"
)

func TestShardRecoverContinuesFromObserver(t *testing.T) {
	c := startWithWitness(t)
	observer := c.add()
	observer.flags = []string{"--locality", "use=reports"}
	c.cairn("policy", "set", "--keyspace", "pg", "constraints=-use=reports")
	observer.start()
	c.awaitOutput("policy set --keyspace pg observers=1 observer_constraints=+use=reports")
	c.await("the observer", func() error { return observer.check("/observer") })
	primary, standby := c.awaitPair()
	primary.exec("insert into t values ('a')")
	standby.kill()
	primary.exec("insert into t values ('b')")
	primary.exec("insert into t values ('c')")
	observer.awaitValue(selectRows, "a,b,c")
	primary.kill()
	c.must(os.RemoveAll(primary.path("pg/0/data")))
	primary.start()
	standby.start()

	c.awaitOutput("shard recover pg/0 --accept-data-loss")
	standby.awaitValue(selectRows, "a,b,c")
	primary.awaitValue(selectRows, "a,b,c")
	c.await("the observer to return to its role", func() error { return observer.check("/observer") })
	observer.awaitValue(selectRows, "a,b,c")
}

func TestShardRecoverKeepsDataOfFormerPrimary(t *testing.T) {
	c := startWithWitness(t)
	primary, standby := c.awaitPair()
	primary.exec("insert into t values ('a')")
	standby.kill()
	primary.exec("insert into t values ('b')")
	primary.kill()
	standby.start()

	c.awaitOutput("shard recover pg/0 --accept-data-loss")
	c.await("a primary", func() error { return standby.check("/primary") })
	standby.exec("insert into t values ('d')")
	primary.start()
	primary.awaitValue(selectRows, "a,d")
	if kept, _ := filepath.Glob(primary.path("pg/0/data.cairn-kept-*/global/pg_control")); len(kept) != 1 {
		t.Errorf("the former primary has set aside %v, want one data directory", kept)
	}
	c.awaitOutput("events --kind possible-loss", "set aside")
}

func TestRebuildKeepsDataUntilItIsDeleted(t *testing.T) {
	c := startWithWitness(t)
	primary, standby := c.awaitPair()
	primary.exec("insert into t values ('a')")
	standby.awaitValue(selectRows, "a")
	standby.write("pg/0/data/damage", "")

	c.awaitOutput("shard rebuild pg --wait --node "+standby.name, "has been rebuilt")
	if _, err := os.Stat(standby.path("pg/0/data/damage")); err == nil {
		t.Error("the standby still has its former files")
	}
	primary.exec("insert into t values ('b')")
	primary, standby = c.awaitPair()
	primary.kill()
	c.await("a primary", func() error { return standby.check("/primary") })
	standby.awaitValue(selectRows, "a,b")
	primary.start()

	c.awaitOutput("shard kept ls", standby.name, "pg/0-data-")
	name := regexp.MustCompile(`pg/0-data-\d+`).FindString(c.cairn("shard", "kept", "ls"))
	kept, _ := filepath.Glob(standby.path("pg/0/data.cairn-kept-*/damage"))
	if len(kept) != 1 {
		t.Fatalf("got the kept files %v, want one", kept)
	}
	c.cairn("shard", "kept", "rm", name, "--node", standby.name)
	if _, err := os.Stat(filepath.Dir(kept[0])); err == nil {
		t.Errorf("%s was not deleted", filepath.Dir(kept[0]))
	}
}
