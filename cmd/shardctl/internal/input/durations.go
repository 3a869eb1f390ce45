package input

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/wire"
)

// Lifetime is a duration flag that also accepts days and years.
type Lifetime time.Duration

// Set implements pflag.Value.
func (l *Lifetime) Set(s string) error {
	d, err := time.ParseDuration(s)
	for unit, size := range map[string]time.Duration{"d": 24 * time.Hour, "y": 365 * 24 * time.Hour} {
		if digits, ok := strings.CutSuffix(s, unit); ok {
			var n uint64
			if n, err = strconv.ParseUint(digits, 10, 16); err == nil && n <= 100*365 {
				d = time.Duration(n) * size
			}
		}
	}
	if err != nil || d <= 0 || d > 100*365*24*time.Hour {
		return errors.New("want a time span of at most 100 years, such as 12h, 90d or 2y")
	}
	*l = Lifetime(d)
	return nil
}

// Type implements pflag.Value.
func (l *Lifetime) Type() string { return "duration" }

// String implements pflag.Value.
func (l *Lifetime) String() string {
	switch d, day := time.Duration(*l), 24*time.Hour; {
	case d >= 365*day && d%(365*day) == 0:
		return fmt.Sprintf("%dy", d/(365*day))
	case d >= day && d%day == 0:
		return fmt.Sprintf("%dd", d/day)
	default:
		return d.String()
	}
}

// TTL is a flag for a time to live. Zero means that the flag was not set.
type TTL time.Duration

func (f *TTL) Type() string { return "duration" }

func (f *TTL) String() string {
	if *f == 0 {
		return ""
	}
	return time.Duration(*f).String()
}

func (f *TTL) Set(s string) error {
	d, err := time.ParseDuration(s)
	if days, dayErr := strconv.ParseUint(strings.TrimSuffix(s, "d"), 10, 16); dayErr == nil && strings.HasSuffix(s, "d") {
		d, err = time.Duration(days)*24*time.Hour, nil
	}
	if err != nil || d < time.Millisecond || d > wire.MaxTTL {
		return fmt.Errorf("%.48q is not a TTL: want a time with its unit, such as 90s, 12h or 30d, from 1ms to 100 years", s)
	}
	*f = TTL(d)
	return nil
}

func (f *TTL) Options() []client.WriteOption {
	if *f == 0 {
		return nil
	}
	return []client.WriteOption{client.TTL(time.Duration(*f))}
}
