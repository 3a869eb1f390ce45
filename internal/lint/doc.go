// Package lint holds tests for the rules of the repository that the compiler does not check: the import layers, what may
// not be imported or called where, the size of source files, texts that must not name a machine, and the links, rules
// and tests that the docs cite. It has no code of its own, and nothing imports it.
//
// A new package needs a row in the table in layers_test.go and in the list in surface_test.go, unless it is below
// an internal directory.
package lint
