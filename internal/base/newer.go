package base

import "fmt"

// ErrNewer marks bytes that are whole but that only a newer release knows: nothing is damaged, and that release reads
// them. It matches ErrCorrupt too, for whoever only asks whether the bytes follow a known layout: ask for ErrNewer first.
var ErrNewer error = newerError{}

type newerError struct{}

func (newerError) Error() string { return "written by a newer release" }

// Is implements errors.Is.
func (newerError) Is(target error) bool { return target == ErrCorrupt }

// CheckLayout compares the layout version of a record with those that this binary reads.
func CheckLayout(what string, version, least, greatest byte) error {
	switch {
	case version > greatest:
		return fmt.Errorf("%s: layout version %d, but this binary supports %d: %w", what, version, greatest, ErrNewer)
	case version < least:
		return fmt.Errorf("%s: layout version %d, but this binary supports %d: %w", what, version, least, ErrCorrupt)
	}
	return nil
}
