// Package invariant reports states that only a bug can cause. Its checks run in builds with the tag "invariants" or
// "shardd_invariants", and cost nothing in other builds if they are guarded by Enabled. It never checks input.
package invariant

import "fmt"

// Violation is the value of the panic of Failf. Code that recovers from panics must pass it on, so that no test can miss it.
type Violation string

// Failf panics with a Violation.
func Failf(format string, args ...any) {
	panic(Violation("invariant violated: " + fmt.Sprintf(format, args...)))
}
