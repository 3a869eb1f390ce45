package wire

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path/filepath"
	"slices"
	"strconv"
	"testing"
)

// constantsOf returns the constants of a type that the package's source declares, by value.
func constantsOf(t *testing.T, typ string) map[int]string {
	t.Helper()
	files, _ := filepath.Glob("*.go")
	found := map[int]string{}
	for _, file := range files {
		f, err := parser.ParseFile(token.NewFileSet(), file, nil, 0)
		if err != nil {
			t.Fatal(err)
		}
		for n := range ast.Preorder(f) {
			spec, ok := n.(*ast.ValueSpec)
			if !ok || len(spec.Values) != 1 {
				continue
			}
			if id, ok := spec.Type.(*ast.Ident); !ok || id.Name != typ {
				continue
			}
			lit, ok := spec.Values[0].(*ast.BasicLit)
			if !ok {
				t.Fatalf("%s is part of a format: give it a literal number", spec.Names[0])
			}
			value, _ := strconv.Atoi(lit.Value)
			if other := found[value]; other != "" {
				t.Errorf("%s and %s are both %d", other, spec.Names[0], value)
			}
			found[value] = spec.Names[0].Name
		}
	}
	return found
}

func TestEveryOperationHasACompleteRow(t *testing.T) {
	constants, names := constantsOf(t, "OpCode"), map[string]bool{}
	for i, row := range opTable {
		c, constant := OpCode(i), constants[i]
		if (constant == "") != (row.name == "") {
			t.Errorf("operation %d has the constant %q and the row %q in opTable: it needs both", i, constant, row.name)
		}
		if row.name == "" {
			continue
		}
		if names[row.name] {
			t.Errorf("%s: two rows have the name %q", constant, row.name)
		}
		names[row.name] = true
		if c.is(request|checkStep|writeStep) == (c == OpTraceContext || c == OpSeen || c == OpCount || c == OpEstimate) {
			t.Errorf("%s must be a request or a step", constant)
		}
		if (row.onNumber != nil) != (row.operand == number) {
			t.Errorf("%s needs both onNumber and a number as its operand, or neither", constant)
		}
		if computes := row.onNumber != nil || row.onBytes != nil; computes != (row.is&update == update) {
			t.Errorf("%s: an update needs onNumber or onBytes, and no other operation may have them", constant)
		}
		if row.is&update == update && ModifyStepOf(row.field) != c {
			t.Errorf("%s needs its own field of ModifyStep, and has %q", constant, row.field)
		}
	}
}

func TestEveryEntryKindHasARow(t *testing.T) {
	constants := constantsOf(t, "EntryKind")
	for i, class := range entryKinds {
		if (constants[i] == "") != (class == unknownEntry) {
			t.Errorf("entry kind %d has the constant %q and the class %d in entryKinds: it needs both", i, constants[i], class)
		}
	}
}

// The traits of released operations decide what replicas do with a log entry, so they must not change.
func TestTraitsOfReleasedRequests(t *testing.T) {
	for name, tc := range map[string]struct {
		has  func(OpCode) bool
		want []OpCode
	}{
		"IsPlainWrite":  {OpCode.IsPlainWrite, []OpCode{OpPut, OpDelete, OpDeleteRange, OpBatch}},
		"WaitsForLocks": {OpCode.WaitsForLocks, []OpCode{OpPut, OpDelete, OpDeleteRange, OpBatch, OpClaim, OpPrepare}},
		"Throttled":     {OpCode.Throttled, []OpCode{OpPut, OpDelete, OpDeleteRange, OpBatch, OpPrepare}},
		"GetsSession":   {OpCode.GetsSession, []OpCode{OpPut, OpDelete, OpDeleteRange, OpBatch, OpTransact}},
		"UsesClaim":     {OpCode.UsesClaim, []OpCode{OpBatch, OpTransact, OpClaim, OpPrepare}},
		"EndsLocks":     {OpCode.EndsLocks, []OpCode{OpSeal, OpResolve, OpForget}},
		"OnRange":       {OpCode.OnRange, []OpCode{OpScan, OpDeleteRange}},
		"BetweenNodes":  {OpCode.BetweenNodes, []OpCode{OpReadIndex, OpPrepare, OpSeal, OpResolve, OpForget, OpSettle, OpExpire}},
	} {
		for c := range OpExpire + 1 {
			if got := tc.has(c); got != slices.Contains(tc.want, c) {
				t.Errorf("%s of %s is %t", name, c, got)
			}
		}
	}
}
