package config

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"
)

// ParseDuration reads a duration as time.ParseDuration does, or a whole number of days or years, such as 30d or 2y. A year has 365
// days. Settings, shardctl's TTLs and the HTTP API all use it, so that they accept the same texts.
func ParseDuration(s string) (time.Duration, error) {
	unit := 24 * time.Hour
	digits, ok := strings.CutSuffix(s, "d")
	if !ok {
		unit *= 365
		digits, ok = strings.CutSuffix(s, "y")
	}
	if !ok {
		return time.ParseDuration(s)
	}
	n, err := strconv.ParseUint(digits, 10, 64)
	if err != nil || n > uint64(math.MaxInt64/unit) {
		return 0, fmt.Errorf("%.48q is not a duration (such as 90s, 12h, 30d or 2y)", s)
	}
	return time.Duration(n) * unit, nil
}
