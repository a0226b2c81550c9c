package main

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"
)

// cache is the release of the page with Valkey. Its client runs outside the pods, and knows only the Secret.
type cache struct {
	*namespace
	written []string // the keys that WAIT 1 has confirmed
}

func testValkeyRelease(t *testing.T, page unusedBlocks) {
	skipWithoutValkey(t)
	tag := pushImages(t, "cairn-valkey", *valkeyImage, map[string]tree{})
	c := &cache{namespace: newNamespace(t, tag)}
	began := time.Now()
	notes := c.run(c.block(page, "helm install cache") + " --set storage.wal=")
	t.Logf("helm install took %s, and printed:\n%s", time.Since(began).Round(time.Second), notes)
	for key, value := range c.secret("cache-app") {
		c.env = append(c.env, key+"="+string(value))
		must(t, os.WriteFile(c.dir+"/"+key, value, 0o600))
	}
	c.write("installed")
	pod := c.primary() + ".cache-nodes." + c.name + ".svc.cluster.local:6379"
	for _, address := range []string{"$VALKEY_HOST:6379", c.run("echo $VALKEY_SENTINEL"), pod} {
		c.run(verifyName("ca.crt", address))
	}
	must(t, checkOutput(c.shell(c.block(page, "cairn-valkey cli")), "268435456"))
	await(t, func() error { return checkOutput(c.shell(cacheCLI("VALKEY_REPLICA_URL")+"get installed"), "kept") })
	c.wantRefusal(cacheCLI("VALKEY_REPLICA_URL")+"del installed", "READONLY")

	for _, fault := range []struct{ name, script string }{
		{"deleted", "kubectl delete pod %s"},
		{"killed", "kubectl exec %s -c valkey -- sh -c 'kill -9 -1' || true"},
	} {
		c.awaitWell("cache")
		c.write("before-" + fault.name)
		former := c.primary()
		c.run(fmt.Sprintf(fault.script, former))
		c.write(fault.name)
		t.Logf("%s: the primary was %s, and is %s", fault.name, former, c.primary())
		want := strings.TrimSpace(strings.Repeat("kept ", len(c.written)))
		must(t, checkOutput(c.shell(cacheCLI("VALKEY_URL")+"mget "+strings.Join(c.written, " ")+" | xargs"), want))
	}
	c.awaitWell("cache")
	c.wantRefusal(upgrade("cache", "database.name=postgres,image.repository=cairn-valkey"), "belong to valkey")
}

// cacheCLI returns the start of a command that connects to the URL in a key of the Secret.
func cacheCLI(key string) string {
	return "timeout 5 " + valkeyDir + "/valkey-cli -e --no-auth-warning --cacert ca.crt -u $" + key + " "
}

func (c *cache) write(key string) {
	c.t.Helper()
	script := `printf 'set ` + key + ` kept\nwait 1 2000\n' | ` + cacheCLI("VALKEY_URL") + "| xargs | grep -x 'OK [12]'"
	await(c.t, func() error { return checkOutput(c.shell(script), "OK") })
	c.written = append(c.written, key)
}

// primary returns the pod of the primary, when the Service leads to it, and Sentinel's port names it.
func (c *cache) primary() (pod string) {
	c.t.Helper()
	await(c.t, func() error {
		pod = c.run(`kubectl get service cache-rw -o 'jsonpath={.spec.selector.statefulset\.kubernetes\.io/pod-name}'`)
		ask := "timeout 5 " + valkeyDir + "/valkey-cli --cacert ca.crt -u rediss://$VALKEY_SENTINEL " +
			"sentinel get-master-addr-by-name $VALKEY_SENTINEL_NAME"
		return checkOutput(c.shell(ask), pod+".cache-nodes.")
	})
	return pod
}
