//go:build servers

package postgres_test

import (
	"os"
	"regexp"
	"slices"
	"testing"
)

// This test needs Linux only because some of the cases do.
//
//test:ci
func TestEachWarningHasACase(t *testing.T) {
	source, err := os.ReadFile("internal/local/conditions.go")
	topics := regexp.MustCompile(`health.Topic = "(.*?)"`).FindAllStringSubmatch(string(source), -1)
	if len(topics) == 0 {
		t.Fatalf("found no topics: %v", err)
	}
	cases := slices.Concat(warningCases, replicationCases, agentCases, copyCases, machineCases, new(lan).cases())
	for _, match := range topics {
		if !slices.ContainsFunc(cases, func(c warningCase) bool { return c.topic == match[1] }) {
			t.Errorf("the topic %s needs a case that follows its advice", match[1])
		}
	}
}
