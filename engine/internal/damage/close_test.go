package damage

import (
	"slices"
	"testing"
)

func TestDamageThatIsMetJustBeforeACloseIsRecordedForTheNextStart(t *testing.T) {
	s := newScrubber(t, nil)
	table := tablesOf(t, s)[0]
	s.Found(s.Dir.File(table.File), table.Range, "checksum mismatch")
	s.State.EndWaits()
	// If Run finds both the wake-up and the close, it picks one at random. Without the wake-up, it picks the close.
	<-s.wake
	s.Registry.Run()
	if got := s.DamagedFiles(); !slices.Equal(got, []string{table.File}) {
		t.Errorf("the recorded files are %q, want %s", got, table.File)
	}
}
