package memory

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
)

func TestOneConnectionCannotFillTheLine(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		in := newIntake(512 << 20)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		flooder, refusals := in.NewSender(), make(chan error, 2000)
		for range cap(refusals) {
			go func() {
				if _, err := flooder.Admit(ctx, 1<<20); errors.Is(err, ErrBusy) {
					refusals <- err
				}
			}()
		}
		synctest.Wait()
		if kept := cap(refusals) - len(refusals); kept < 1000 || kept > 1100 {
			t.Errorf("%d requests of one connection are received or wait, want about a thousand", kept)
		}
		if _, err := in.NewSender().Admit(ctx, 1<<20); err != nil { // synctest fails if this waits
			t.Errorf("the request of another connection: %v", err)
		}
	})
}

func TestForwardedWritesAreLimitedBySize(t *testing.T) {
	in := newIntake(512 << 20)
	var admitted []*Request
	for {
		room, err := in.AdmitForwarded(1 << 20)
		if err != nil {
			break
		}
		admitted = append(admitted, room)
	}
	if len(admitted) != 8 {
		t.Errorf("got room for %d writes of 1 MiB, want 8", len(admitted))
	}
	if _, err := in.AdmitForwarded(10_000); err != nil {
		t.Errorf("a medium write beside the large ones: %v", err)
	}
	admitted[0].Release()
	if _, err := in.AdmitForwarded(1 << 20); err != nil {
		t.Errorf("a large write after another one has ended: %v", err)
	}
}

func TestOnlyLargeRequestsPauseWhileStoreLags(t *testing.T) {
	in := newIntake(512 << 20)
	in.PauseWhile(func() bool { return true })
	if _, err := in.AdmitForwarded(1 << 20); !errors.Is(err, ErrBusy) {
		t.Errorf("a large forwarded write: got %v, want %v", err, ErrBusy)
	}
	if _, err := in.AdmitForwarded(RequestWindowBytes); err != nil {
		t.Errorf("a medium forwarded write: %v", err)
	}
}
