//go:build !invariants && !shardd_invariants

package invariant

// Enabled reports whether the build has the tag "invariants" or "shardd_invariants".
const Enabled = false
