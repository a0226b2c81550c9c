package server

import (
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
)

// Files in the upgraded data directory.
// PredecessorFile lists the system identifiers before each upgrade. Clones inherit it, so that any later primary
// can tell the database's own repository from that of another database.
const PredecessorFile = "cairn-upgraded-from"

// WasUpgradedFrom reports whether the data had a system identifier before one of its upgrades.
func (s Server) WasUpgradedFrom(systemID uint64) bool {
	return slices.Contains(strings.Fields(s.Predecessors()), fmt.Sprint(systemID))
}

// MarkFormerBackups gives the backups from before an upgrade a former system identifier, if the tool reports none.
// They would otherwise seem to belong to the new timeline 1.
func (s Server) MarkFormerBackups(backups []backup.Backup) {
	var former uint64
	if _, err := fmt.Sscan(s.Predecessors(), &former); err != nil {
		return
	}
	// The upper half of an identifier is the time of initdb. Cairn starts no backup between then and the switch.
	created := int64(s.SystemID() >> 32)
	for i, b := range backups {
		if b.SystemID == 0 && b.Started.Unix() <= created {
			backups[i].SystemID = former
		}
	}
}

// Predecessors returns the content of PredecessorFile, or "".
func (s Server) Predecessors() string {
	text, _ := os.ReadFile(s.Path(PredecessorFile)) // most data was never upgraded
	return string(text)
}
