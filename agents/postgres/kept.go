package postgres

import (
	"context"
	"errors"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/primary"
	"github.com/cairndb/cairn/shard"
)

// SetAside implements shard.Keeper. It leaves a server alone that was released to the operator.
func (a *Agent) SetAside(ctx context.Context, id shard.ID, _ []byte) error {
	m, err := a.copyOf(id)
	if err != nil {
		return err
	}
	m.promoter.InterruptPromotion(primary.AfterAllEpochs)
	return m.local.Calls().RunExclusive(ctx, func() error {
		if st := m.local.State(); st.Released || st.Phase == durable.Absent && m.local.Adopts() {
			return nil
		}
		m.local.Calls().StopTask()
		m.follower.ForgetClones()
		return m.local.SetAside(ctx)
	})
}

// ListKept implements shard.Keeper.
func (a *Agent) ListKept(ctx context.Context) (all []shard.Kept, _ error) {
	var errs []error
	for _, m := range a.allCopies() {
		kept, err := m.local.Data().ListKept(ctx)
		all, errs = append(all, kept...), append(errs, err)
	}
	return all, errors.Join(errs...)
}

// DeleteKept implements shard.Keeper. It refuses a data directory on which a server is running.
func (a *Agent) DeleteKept(_ context.Context, name string) error {
	var errs []error
	for _, m := range a.allCopies() {
		errs = append(errs, m.local.Data().DeleteKept(name))
	}
	return errors.Join(errs...)
}
