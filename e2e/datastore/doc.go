// Package datastore runs the test suite of github.com/ipfs/go-datastore on the Go client. It holds tests and nothing else, and is a
// module of its own so that Shardd does not depend on the suite.
//
//	go test -C e2e/datastore .
//
// After a change to the dependencies of Shardd, run `go mod tidy` here.
package datastore
