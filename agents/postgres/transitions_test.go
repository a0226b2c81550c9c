//go:build servers

package postgres_test

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
)

var (
	transitionsFile = flag.String("transitions", "",
		"add the transitions of the copies to this `FILE`, such as internal/durable/testdata/observed.txt")
	transitionsMu sync.Mutex // the tests run in parallel

	loggedTransition = regexp.MustCompile(`event=(\w+) from="?([a-z -]+)"? to="?([a-z -]+)`)
)

// recordTransitions adds the transitions in the logs of the agents to the file of the flag -transitions.
func (c *cluster) recordTransitions() {
	if *transitionsFile == "" {
		return
	}
	transitionsMu.Lock()
	defer transitionsMu.Unlock()
	known, err := os.ReadFile(*transitionsFile)
	if !errors.Is(err, os.ErrNotExist) {
		c.Must(err)
	}
	lines := slices.Collect(strings.Lines(string(known)))
	for _, m := range c.Machines {
		for _, match := range loggedTransition.FindAllStringSubmatch(m.Read("pg/agent.log"), -1) {
			lines = append(lines, fmt.Sprintf("%s: %s -> %s\n", match[1], match[2], match[3]))
		}
	}
	slices.Sort(lines)
	c.Must(os.WriteFile(*transitionsFile, []byte(strings.Join(slices.Compact(lines), "")), 0o644))
}
