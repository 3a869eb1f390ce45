package keyfile

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/test/testutil"
)

// The tests of package backup cover the spellings of a key, and the errors.

func TestOnlyAStoreAcceptsTheLineNone(t *testing.T) {
	file := testutil.WriteFile(t, filepath.Join(t.TempDir(), "keys"), "None # since May\n"+strings.Repeat("ab", KeyBytes)+"\n")
	if ring, err := ReadForStore(file); err != nil || len(ring) != 2 || ring.Current() != None {
		t.Errorf("a store gets %v: %v", ring.IDs(), err)
	}
	if _, err := Read(file); err == nil {
		t.Error("a backup gets the key none")
	}
}

func TestPrintingAKeyDoesNotShowIt(t *testing.T) {
	ring := testutil.Result(Parse(strings.Repeat("ab", KeyBytes)))(t)
	text := fmt.Sprintf("%v %+v %#v %x", ring, ring, ring, ring[0].ID)
	if strings.Contains(text, "abababab") || strings.Contains(text, "171 171") || strings.Contains(text, "0xab, 0xab") {
		t.Errorf("the key is in %s", text)
	}
}
