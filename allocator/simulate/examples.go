package simulate

import (
	"embed"
	"fmt"
	"strings"
)

// examples holds the built-in scenarios. Tests check that their expectations hold.
//
//go:embed examples/*.txt
var examples embed.FS

// Examples returns the names of the built-in scenarios.
func Examples() (names []string) {
	entries, err := examples.ReadDir("examples")
	if err != nil {
		return nil
	}
	for _, e := range entries {
		names = append(names, strings.TrimSuffix(e.Name(), ".txt"))
	}
	return names
}

// Example returns the text of a built-in scenario.
func Example(name string) (string, error) {
	text, err := examples.ReadFile("examples/" + name + ".txt")
	if err != nil {
		return "", fmt.Errorf("unknown example %q (valid ones: %s)", name, strings.Join(Examples(), ", "))
	}
	return string(text), nil
}
