package postgres

import (
	"context"
	"errors"
	"fmt"
	"strings"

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
		answer.Loss, err = m.handOverLoss(ctx)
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

// handOverLoss returns shard.DrillAnswer.Loss.
func (m *managedCopy) handOverLoss(ctx context.Context) (string, error) {
	var losses []string
	unlogged, err := drill.Loss(ctx, m.local.Server())
	if err != nil {
		return "", err
	} else if unlogged != "" {
		losses = append(losses, unlogged)
	}
	slots, err := m.follower.SlotsAtRisk(ctx)
	if len(slots) > 0 {
		losses = append(losses, "logical slot "+strings.Join(slots, ", ")+", which is not on every standby yet")
	}
	return strings.Join(losses, "; "), err
}
