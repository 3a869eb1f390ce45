package config

import (
	"testing"
	"time"
)

func TestDurationsMayHaveDaysOrYears(t *testing.T) {
	const day = 24 * time.Hour
	for text, want := range map[string]time.Duration{"1h30m": 90 * time.Minute, "30d": 30 * day, "2y": 730 * day, "0d": 0} {
		if got, err := ParseDuration(text); got != want || err != nil {
			t.Errorf("%s: got %s, %v, want %s", text, got, err, want)
		}
	}
	// 585 years would wrap around to a few months. 6M could mean months.
	for _, text := range []string{"", "d", "5", "-1d", "1.5d", "1d2h", "585y", "6M"} {
		if got, err := ParseDuration(text); err == nil {
			t.Errorf("%q is read as %s", text, got)
		}
	}
}
