package httpapi

import (
	"maps"
	"slices"
)

// StepOps returns the operations of a batch, sorted.
func StepOps() []string { return slices.Sorted(maps.Keys(stepFields)) }
