package input

import "testing"

func TestARateNeedsAPlausibleUnit(t *testing.T) {
	for text, want := range map[string]uint64{"64Mi": 64 << 20, "1GiB/s": 1 << 30, "1048576": 1 << 20, "100": 0, "-1Mi": 0} {
		if got, err := RateFlag("rate", text); got != want || (err != nil) != (want == 0) {
			t.Errorf("%s: %d, %v; want %d", text, got, err, want)
		}
	}
}
