package logqueue

import (
	"bytes"
	"encoding/json"
	"fmt"
	"log/slog"
	"reflect"
)

// freezeRecord returns a copy of a record that does not change when its caller later modifies a slice, a map or a
// message that it has logged.
func freezeRecord(r slog.Record) slog.Record {
	out := slog.NewRecord(r.Time, r.Level, r.Message, r.PC)
	for a := range r.Attrs {
		out.AddAttrs(freeze(a))
	}
	return out
}

func freeze(a slog.Attr) slog.Attr {
	a.Value = a.Value.Resolve()
	switch a.Value.Kind() {
	case slog.KindGroup:
		var group []slog.Attr
		for _, member := range a.Value.Group() {
			group = append(group, freeze(member))
		}
		a.Value = slog.GroupValue(group...)
	case slog.KindAny:
		a.Value = slog.AnyValue(freezeValue(a.Value.Any()))
	}
	return a
}

func freezeValue(v any) any {
	switch v := v.(type) {
	case error:
		return v // errors are not modified, and a handler may want to inspect them
	case []byte:
		return bytes.Clone(v)
	}
	switch reflect.ValueOf(v).Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Map, reflect.Struct, reflect.Array:
	default:
		return v
	}
	f := frozen{text: fmt.Sprintf("%+v", v)}
	var err error
	f.json, err = json.Marshal(v)
	if err != nil {
		return f.text
	}
	return f
}

// frozen is a value that was formatted for both of slog's standard handlers.
type frozen struct {
	text string
	json []byte
}

func (f frozen) String() string               { return f.text }
func (f frozen) MarshalJSON() ([]byte, error) { return f.json, nil }
