package postgres

import (
	"context"
	"errors"
	"fmt"

	"github.com/cairndb/cairn/agents/postgres/internal/drill"
	"github.com/cairndb/cairn/shard"
)

// Drill implements shard.Driller.
func (a *Agent) Drill(ctx context.Context, call shard.DrillCall) (answer shard.DrillAnswer, _ error) {
	m, err := a.copyOf(call.Shard)
	if err != nil {
		return answer, err
	}
	area := drill.Area{Dialer: m.local.Dialer(), ID: call.ID}
	switch call.Step {
	case shard.DrillCheck:
		answer.Refusal = m.verifier.Refusal()
		answer.Loss, err = drill.Loss(ctx, m.local.Server())
	case shard.DrillBegin:
		err = area.Create(ctx)
	case shard.DrillWrite:
		err = area.Write(ctx, call.Row)
	case shard.DrillRead:
		answer, err = area.Read(ctx)
	case shard.DrillEnd:
		err = area.Remove(ctx)
	case shard.DrillRestore:
		answer = m.verifier.Poll(area, call.Target)
	case shard.DrillCancel:
		m.verifier.Cancel(call.ID)
	default:
		err = fmt.Errorf("this agent does not know step %d of a drill: update it", call.Step)
	}
	if errors.Is(err, drill.ErrNameTaken) {
		return shard.DrillAnswer{Refusal: err.Error()}, nil
	}
	return answer, err
}
