// Lint runs the checks of go vet and the default checks of staticcheck on all packages of the modules in its arguments, with
// their tests. It prints what they find, and fails if there is anything.
//
// The two commands themselves compile and analyze every dependency, which takes longer than all our tests. Lint compiles nothing,
// and reads only the declarations of dependencies. It therefore misses what only their code shows, such as that a function of a
// library takes a format. make release-check runs the commands themselves.
package main

import (
	"fmt"
	"os"
)

func main() {
	failed := false
	for _, dir := range os.Args[1:] {
		findings, err := lint(dir)
		if err != nil {
			findings = append(findings, fmt.Sprintf("lint %s: %v", dir, err))
		}
		for _, f := range findings {
			fmt.Println(f)
			failed = true
		}
	}
	if failed {
		os.Exit(1)
	}
}
