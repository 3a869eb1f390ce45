//go:build !invariants

package invariant

// Enabled reports whether the build has the tag "invariants".
const Enabled = false
