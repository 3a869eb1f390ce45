package engine

import (
	"bytes"
	"strings"
	"testing"
)

func TestTheAccessDocumentOutlivesTheProcess(t *testing.T) {
	fs := NewMemFS()
	e := mustOpen(t, testOptions(t, fs))
	if err := e.RecordAccess([]byte("a")); err == nil {
		t.Error("recorded before the ident")
	}
	if err := e.WriteIdent(testIdent()); err != nil {
		t.Fatal(err)
	}
	large := []byte(strings.Repeat("x", MaxAccess))
	for _, doc := range [][]byte{[]byte("a"), large} {
		if err := e.RecordAccess(doc); err != nil {
			t.Fatal(err)
		}
	}
	if err := e.RecordAccess(append(large, 'x')); err == nil {
		t.Error("a document over the limit was recorded")
	}
	if err := e.WriteIdent(testIdent()); err != nil {
		t.Fatal(err)
	}
	crashed := fs.CrashClone(0, 1) // it was synced
	mustClose(t, e)
	for _, f := range []*FS{fs, crashed} {
		e := mustOpen(t, testOptions(t, f))
		if !bytes.Equal(e.Access(), large) {
			t.Errorf("%d bytes after a restart", len(e.Access()))
		}
		mustClose(t, e)
	}
}
