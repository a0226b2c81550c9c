package raftkv_test

import (
	"os"
	"strings"
	"testing"
)

// TestSizesMatchTutorial counts the lines that are neither blank nor comments, including the imports.
func TestSizesMatchTutorial(t *testing.T) {
	for _, part := range []struct {
		limit int
		files []string
	}{
		{200, []string{"db.go", "table.go", "client.go"}},
		{150, []string{"adapter/adapter.go"}},
		{60, []string{"adapter/keep.go"}},
		{40, []string{"adapter/stamp.go"}},
		{400, []string{"multiraft/host.go", "multiraft/member.go", "multiraft/stamp.go", "multiraft/transport.go"}},
	} {
		lines := 0
		for _, file := range part.files {
			for line := range strings.Lines(readSource(t, file)) {
				line = strings.TrimSpace(line)
				if line != "" && !strings.HasPrefix(line, "//") {
					lines++
				}
			}
		}
		t.Logf("%d lines in %s", lines, part.files)
		if lines > part.limit {
			t.Errorf("%s: got %d lines, want at most %d", part.files, lines, part.limit)
		}
	}
}

// TestTutorialQuotesCode requires that each paragraph of the tutorial's Go is in the code, apart from its indentation.
func TestTutorialQuotesCode(t *testing.T) {
	words := func(text string) string { return strings.Join(strings.Fields(text), " ") }
	var code string
	files := []string{
		"db.go", "table.go", "adapter/adapter.go", "cmd/raftkv/main.go", "cluster_test.go", "contract_test.go",
	}
	for _, file := range files {
		code += words(readSource(t, file))
	}
	blocks := strings.Split(readSource(t, "../../docs/tutorials/raft.md"), "```go\n")[1:]
	if len(blocks) == 0 {
		t.Fatal("the tutorial has no Go")
	}
	for _, block := range blocks {
		block, _, _ = strings.Cut(block, "```")
		for quote := range strings.SplitSeq(block, "\n\n") {
			if !strings.Contains(code, words(quote)) {
				t.Errorf("the code does not contain:\n%s", quote)
			}
		}
	}
}

func readSource(t *testing.T, file string) string {
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}
