package apply

import (
	"testing"

	"github.com/cairndb/cairn/internal/kvpb"
)

func TestEveryCommandIsDescribed(t *testing.T) {
	cmd := &kvpb.Command{}
	m := cmd.ProtoReflect()
	bodies := m.Descriptor().Oneofs().ByName("body").Fields()
	for i := range bodies.Len() {
		body := bodies.Get(i)
		m.Set(body, m.NewField(body))
		if kind := kindOf(cmd); kind == unknownKind || kind.apply == nil {
			t.Errorf("commandKinds does not say how to apply %s", body.Name())
		}
	}
}
