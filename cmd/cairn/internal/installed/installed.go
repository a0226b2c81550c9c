// Package installed finds the programs of the agents on this machine, and asks them about their databases. The name of
// an agent always comes from the operator's command line or files, and never from the cluster.
package installed

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/cairndb/cairn/shard/profile"
)

// Agent is the program cairn-NAME, with its profile.
type Agent struct {
	profile.Profile
	Path string
}

// Find returns the agent of a database. name must be a plain word, so it cannot lead to any other program.
func Find(ctx context.Context, name string) (*Agent, error) {
	if err := profile.CheckName(name); err != nil {
		return nil, err
	}
	self, _ := os.Executable() // after an error, the search falls back to PATH
	path, err := FindProgram(self, profile.Profile{Name: name}.Program())
	if err != nil {
		return nil, err
	}
	text, err := Run(ctx, path, nil /* input */, "profile")
	if err != nil {
		return nil, fmt.Errorf("%s is not an agent with a profile: %w", path, err)
	}
	p, err := profile.Parse(text)
	if err != nil {
		return nil, fmt.Errorf("the profile of %s: %w", path, err)
	}
	if p.Name != name {
		return nil, fmt.Errorf("%s describes the database %s: rename it to %s", path, p.Name, p.Program())
	}
	return &Agent{Profile: p, Path: path}, nil
}

// FindProgram returns the path of a program. Unless name is a path, it looks beside the given binary of cairn, and then
// in PATH.
func FindProgram(binary, name string) (string, error) {
	if strings.ContainsRune(name, filepath.Separator) {
		return exec.LookPath(name)
	}
	dir := filepath.Dir(binary)
	for _, candidate := range []string{filepath.Join(dir, name), name} {
		if program, err := exec.LookPath(candidate); err == nil {
			return program, nil
		}
	}
	return "", fmt.Errorf("%s is neither in %s nor in PATH: install it, or build it with make build", name, dir)
}

// Run runs a command of an agent's program, and returns its output. If the program fails with a message, that message
// is the error.
func Run(ctx context.Context, path string, input []byte, args ...string) ([]byte, error) {
	var stderr strings.Builder
	cmd := exec.CommandContext(ctx, path, args...)
	cmd.Stdin, cmd.Stderr = bytes.NewReader(input), &stderr
	out, err := cmd.Output()
	if err == nil {
		return out, nil
	}
	if message := strings.TrimSpace(strings.TrimPrefix(stderr.String(), filepath.Base(path)+": ")); message != "" {
		return nil, errors.New(message)
	}
	return nil, fmt.Errorf("%s: %w", cmd, err)
}

// Check asks the agent to check this machine. The error has the problems of the report, or says why there is none.
func (a *Agent) Check(ctx context.Context, req profile.CheckRequest) (r profile.CheckReport, _ error) {
	input, err := json.Marshal(req)
	if err != nil {
		return r, err
	}
	out, err := Run(ctx, a.Path, input, "check")
	if err == nil {
		err = json.Unmarshal(out, &r)
	}
	if err != nil {
		return r, fmt.Errorf("%s check: %w", a.Program(), err)
	}
	for _, problem := range r.Problems {
		err = errors.Join(err, errors.New(problem))
	}
	return r, err
}
