package postgres

import (
	"context"
	"fmt"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/declare"
	"github.com/cairndb/cairn/shard"
)

// Document has the settings that a declaration can give to a group, and Objects its roles and databases.
type (
	Document = conf.Document
	Objects  = declare.Spec
)

// Review implements shard.Declarer.
func (a *Agent) Review(ctx context.Context, p shard.Proposal) (shard.Review, error) {
	versions, err := a.programsInUse(ctx)
	if err != nil {
		return shard.Review{}, err
	}
	present, unlock := a.settings.Lock()
	file := present.File
	unlock()
	return declare.Reviewer{Machine: a.machine, File: file, Versions: versions}.Review(ctx, p)
}

// Declare implements shard.Declarer.
func (a *Agent) Declare(ctx context.Context, id shard.ID, o shard.Objects) (shard.Declared, error) {
	m, err := a.copyOf(id)
	if err != nil {
		return shard.Declared{}, err
	}
	if !m.local.Leadership().Serves() {
		return shard.Declared{}, fmt.Errorf("%s is not the primary", m.local.Name())
	}
	return declare.Objects(ctx, m.local.Dialer(), o)
}
