package local

import (
	"io"
	"math"
	"os"
	"strings"
	"time"
)

// replacedHBA follows a pg_hba.conf that the agent has replaced while another program may have been writing it. That
// program continues in a file without a name, so the agent copies the later rules from there. It cannot wait for the
// program instead, because a failover needs the agent's block. The zero value follows no file.
type replacedHBA struct {
	file   *os.File
	copied string // the operator's rules in file that the present pg_hba.conf has too

	// Set by read.
	latest     string // the operator's rules in file
	isFinished bool   // latest is final
}

// read looks at the followed file.
func (r *replacedHBA) read() {
	if r.file == nil {
		return
	}
	r.isFinished = isKnownUnwritten(r.file)
	content, err := io.ReadAll(io.NewSectionReader(r.file, 0, math.MaxInt64))
	if err != nil { // replacedHBAWait has passed
		r.close()
		return
	}
	r.latest = operatorRules(string(content))
}

// complete returns the operator's present rules with what the followed file has gained. If the present rules were
// rewritten meanwhile, they win.
func (r *replacedHBA) complete(present string) string {
	if appended, ok := strings.CutPrefix(present, r.copied); ok {
		return r.latest + appended
	}
	return present
}

// onCompleted records that pg_hba.conf has the result of complete.
func (r *replacedHBA) onCompleted() {
	r.copied = r.latest
	if r.isFinished {
		r.close()
	}
}

// follow takes over a file that was replaced when it had the given content, and closes it if it has no later rules and
// no writer. An open file would keep its volume from being unmounted.
func (r *replacedHBA) follow(file *os.File, content string) {
	next := replacedHBA{file: file, copied: operatorRules(content)}
	next.read()
	if r.file != nil || next.file == nil || next.isFinished && next.latest == next.copied {
		next.close()
		return
	}
	*r = next
	time.AfterFunc(replacedHBAWait, func() { _ = file.Close() }) // it may be closed already
}

func (r *replacedHBA) close() {
	_ = r.file.Close() // it was only read, and may be nil
	*r = replacedHBA{}
}

// operatorRules returns the content of pg_hba.conf without the agent's block.
func operatorRules(content string) string { return hbaBlock.ReplaceAllString(content, "") }
