package security

import "testing"

func TestADocumentThatWasShownAndAppliedNamesOnlyItsLastAuthor(t *testing.T) {
	const document = "# applied by hand at first\nversion: 2\n"
	stored := accessText("ada", "2026-01-01T10:00:00Z", document)
	got := accessText("grace", "2026-01-02T10:00:00Z", stored)
	if want := "# applied by grace at 2026-01-02T10:00:00Z\n" + document; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
