// Package browser tests the web console in a real browser, and against shardctl. It is a module of its own, so that
// `go test ./...` needs no browser. Run it with `make test-console`; the screenshots go to build/console.
package browser
