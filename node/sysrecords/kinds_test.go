package sysrecords

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// sampleKeys has a result of each function that returns the key of a record.
var sampleKeys = map[string][]byte{
	"AlarmKey":                  AlarmKey(&pb.AlarmMember{}),
	"CertificateKey":            CertificateKey("1f"),
	"ClusterVersionKey":         ClusterVersionKey(),
	"DeclarationsLockKey":       DeclarationsLockKey(),
	"DeletedDocumentCounterKey": DeletedDocumentCounterKey("pg"),
	"DocumentKey":               DocumentKey("pg"),
	"DocumentVersionKey":        DocumentVersionKey("pg", 1),
	"DrillKey":                  DrillKey(100, 0),
	"GroupAuthorityKey":         GroupAuthorityKey("pg"),
	"GroupSecretKey":            GroupSecretKey("pg", "password"),
	"KeyspaceCounterKey":        KeyspaceCounterKey(),
	"KeyspaceKey":               KeyspaceKey("pg"),
	"NodeCounterKey":            NodeCounterKey(),
	"NodeKey":                   NodeKey(1),
	"OperationCounterKey":       OperationCounterKey(),
	"OperationKey":              OperationKey(1),
	"PolicyKey":                 PolicyKey(100),
	"RangeCounterKey":           RangeCounterKey(),
	"RealmKey":                  RealmKey(100),
	"RealmsChangedKey":          RealmsChangedKey(),
	"ReservationKey":            ReservationKey(100),
	"RestoredKey":               RestoredKey(),
	"ShardCounterKey":           ShardCounterKey(100),
	"TokenExtensionsKey":        TokenExtensionsKey(1),
	"TokenKey":                  TokenKey("abc"),
	"TombstoneKey":              TombstoneKey(100),
	"TrustKey":                  TrustKey(),
}

// keyFunctions returns the exported functions of this package whose only result is a []byte.
func keyFunctions(t *testing.T) (names []string) {
	paths, err := filepath.Glob("*.go")
	if err != nil {
		t.Fatal(err)
	}
	for _, path := range paths {
		file, err := parser.ParseFile(token.NewFileSet(), path, nil, 0)
		if err != nil {
			t.Fatal(err)
		}
		for _, decl := range file.Decls {
			f, ok := decl.(*ast.FuncDecl)
			if !ok || !f.Name.IsExported() || f.Type.Results.NumFields() != 1 {
				continue
			}
			if slice, ok := f.Type.Results.List[0].Type.(*ast.ArrayType); ok {
				if element, ok := slice.Elt.(*ast.Ident); ok && element.Name == "byte" {
					names = append(names, f.Name.Name)
				}
			}
		}
	}
	return names
}

func TestSnapshotHoldsOrOmitsEachKindOfRecord(t *testing.T) {
	names := keyFunctions(t)
	if len(names) < len(sampleKeys) {
		t.Errorf("found only %d of %d functions that return a key", len(names), len(sampleKeys))
	}
	for _, name := range names {
		if _, known := KindOf(sampleKeys[name]); !known {
			t.Errorf("%s has no kind: decide in Kinds what a snapshot does with it, and add it to sampleKeys", name)
		}
	}
	for _, k := range Kinds() {
		if k.Fate == 0 || (k.Fate == Omitted) != (k.Reason != "") {
			t.Errorf("%s: got the fate %d and the reason %q, want a reason exactly for omitted kinds",
				k.Name, k.Fate, k.Reason)
		}
		if found, _ := KindOf([]byte(k.key)); found != k {
			t.Errorf("the records of %s count as %s", k.Name, found.Name)
		}
	}
}

// A key that is built outside this package must not escape the snapshot either.
func TestRecordOfUnknownKindCannotBeWritten(t *testing.T) {
	defer func() {
		if text, _ := recover().(string); !strings.Contains(text, "sysrecords.Kinds") {
			t.Errorf("got the panic %q, want one that names sysrecords.Kinds", text)
		}
	}()
	new(Txn).Put([]byte("window/weekly"), nil)
}
