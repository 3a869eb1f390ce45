package catalog

import (
	"testing"

	"github.com/shardd/shardd/keyspace/rows"
)

func TestOnlyTheContentOfARowShowsAKeyspace(t *testing.T) {
	m := rows.Meta{At: rows.Position{Rev: 5}, Create: 2, Version: 2, Size: 1}
	version := string(rows.AppendPosition([]byte("vkey\x00\x01"), m.At))
	if !Recognize([]byte("ckey"), m.Append(nil)) || !Recognize([]byte(version), append(m.Append(nil), 'v')) {
		t.Error("a current row or a version row is not recognized")
	}
	for _, suffix := range []string{"", "config", "members", "version", "xml", "y", "z", "zone"} {
		for _, value := range []string{"", "1", "BBBBBBB", "2026-12-27", `{"members": ["a", "b", "c"]}`, "\x00\x00\x00\x00\x00\x00\x00"} {
			if Recognize([]byte(suffix), []byte(value)) {
				t.Errorf("the key %q with the value %q is taken for a row of a keyspace", suffix, value)
			}
		}
	}
}
