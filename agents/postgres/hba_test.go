//go:build servers

package postgres_test

import (
	"errors"
	"os"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

func TestServerGetsRulesThatAreWrittenInSteps(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1)
	m := c.machines[0]
	m.start()
	c.create("replicas=1")
	c.primary()
	editor, err := os.OpenFile(m.Path(hbaFile), os.O_WRONLY|os.O_TRUNC, 0)
	c.Must(err)
	_, err = editor.WriteString("local all early peer\n")
	c.Must(err)
	c.Await("the agent's block", func() error { return rig.Contains(m.Read(hbaFile), "# END cairn-postgres") })
	_, err = editor.WriteString("local all late peer\n")
	c.Must(errors.Join(err, editor.Close()))
	m.awaitValue("select count(*) from pg_hba_file_rules where user_name && '{early,late}'", "2")
}
