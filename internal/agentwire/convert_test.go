package agentwire

import (
	"fmt"
	"reflect"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
)

// fill sets all fields to values that are not zero, so that a new field cannot be forgotten.
func fill(v reflect.Value, n *int) {
	*n += 1000 // durations are sent in microseconds
	switch v.Kind() {
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fill(v.Elem(), n)
	case reflect.Struct:
		if t, ok := v.Addr().Interface().(*time.Time); ok {
			*t = time.UnixMicro(int64(*n))
			return
		}
		for i := range v.NumField() {
			fill(v.Field(i), n)
		}
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fill(v.Index(0), n)
	case reflect.Map:
		key, value := reflect.New(v.Type().Key()).Elem(), reflect.New(v.Type().Elem()).Elem()
		fill(key, n)
		fill(value, n)
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(key, value)
	case reflect.Uint8: // shard.Effect has only a few values
		v.SetUint(uint64(shard.Unfit))
	case reflect.String:
		v.SetString(fmt.Sprint(*n))
	case reflect.Bool:
		v.SetBool(true)
	case reflect.Func:
	default:
		v.Set(reflect.ValueOf(*n).Convert(v.Type()))
	}
}

func TestAllFieldsAreEncoded(t *testing.T) {
	type values struct {
		Copy        shard.Copy
		Status      shard.Status
		Backup      shard.Backup
		Replacement shard.Replacement
		Progress    shard.Progress
		Cut         shard.Cut
		Description shard.Description
		RaftMember  shard.RaftMember
		RaftStatus  shard.RaftStatus
	}
	var want values
	fill(reflect.ValueOf(&want).Elem(), new(int))
	if got := (values{
		DecodeCopy(EncodeCopy(want.Copy)), DecodeStatus(EncodeStatus(want.Status)),
		DecodeBackup(EncodeBackup(want.Backup)),
		DecodeReplacement(EncodeReplacement(want.Replacement)), DecodeProgress(EncodeProgress(want.Progress)),
		DecodeCut(EncodeCut(want.Cut)), DecodeDescription(EncodeDescription(want.Description)),
		DecodeRaftMember(EncodeRaftMember(want.RaftMember)), DecodeRaftStatus(EncodeRaftStatus(want.RaftStatus)),
	}); !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}
