package backup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/process"
)

// Exit codes with which a tool reports that the archive lacks a file.
const (
	exitNotFound     = 1
	exitNotFoundWALG = 74
)

var (
	plainWord = regexp.MustCompile(`^[\w./=-]+$`)
	hintLine  = regexp.MustCompile(`(?m)^\s*HINT: .*$`) // pgBackRest's hints assume a set-up without the agent
	// earlyMessages matches what pgBackRest logs while it reads its options. Newer versions write that to the standard
	// output, whatever those options say.
	earlyMessages = regexp.MustCompile(`^(P00 +(WARN|ERROR): .*\n)+`)
	// quotedCredentials matches the elements in which an error of S3 repeats the access key or the session token.
	quotedCredentials = regexp.MustCompile(`<(AWSAccessKeyId|Token-\d+|CanonicalRequest\w*)>[^<]*</[\w-]+>`)
)

// Runner runs a tool to its end, for example at a limited rate. nil stands for exec.Cmd.Run.
type Runner func(*exec.Cmd) error

// run runs a program, and returns its standard output. An error starts with title, and never has the arguments, which
// may be secret.
func run(ctx context.Context, title, dir string, argv ...string) ([]byte, error) {
	return Runner(nil).run(ctx, new(bytes.Buffer), title, dir, argv...)
}

// run is like the function run, and leaves the program's messages in a buffer.
func (r Runner) run(ctx context.Context, stderr *bytes.Buffer, title, dir string, argv ...string) ([]byte, error) {
	if r == nil {
		r = (*exec.Cmd).Run
	}
	var stdout bytes.Buffer
	cmd := process.Command(ctx, argv[0], argv[1:]...)
	cmd.Dir, cmd.Stdout, cmd.Stderr, cmd.WaitDelay = dir, &stdout, stderr, outputWait
	err := r(cmd)
	out := stdout.Bytes()
	messages := earlyMessages.Find(out)
	stderr.Write(messages)
	switch {
	case err == nil || errors.Is(err, exec.ErrWaitDelay):
		return out[len(messages):], nil
	case ctx.Err() != nil:
		return nil, fmt.Errorf("%s has not finished: %w", title, ctx.Err())
	case stderr.Len() == 0:
		return nil, fmt.Errorf("%s: %w", title, err)
	}
	return nil, fmt.Errorf("%s: %w: %s", title, err, Summarize(stderr.String()))
}

// Summarize returns the end of a tool's messages on one line.
func Summarize(output string) string {
	output = quotedCredentials.ReplaceAllString(output, "")
	line := strings.Join(strings.Fields(hintLine.ReplaceAllString(output, "")), " ")
	if len(line) > maxMessageBytes {
		line = "..." + line[len(line)-maxMessageBytes:]
	}
	return strings.ToValidUTF8(line, "")
}

// exitCode returns the exit code of the program that caused err, or -1.
func exitCode(err error) int {
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		return exit.ExitCode()
	}
	return -1
}

// ShellWords quotes words for the shell, and joins them.
func ShellWords(words ...string) string {
	var quoted []string
	for _, word := range words {
		if !plainWord.MatchString(word) {
			word = "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
		}
		quoted = append(quoted, word)
	}
	return strings.Join(quoted, " ")
}

// escapePercent protects text in which PostgreSQL would replace placeholders.
func escapePercent(text string) string { return strings.ReplaceAll(text, "%", "%%") }

// stopOnError wraps a restore_command. PostgreSQL stops if the exit code is above 125.
func stopOnError(command, notFoundPattern string) string {
	return fmt.Sprintf("( %s ) || case $? in %s) exit 1;; *) exit 255;; esac", command, notFoundPattern)
}

func removeSignalFiles(dir string) error {
	return errors.Join(disk.RemoveFile(filepath.Join(dir, "recovery.signal")),
		disk.RemoveFile(filepath.Join(dir, "standby.signal")))
}
