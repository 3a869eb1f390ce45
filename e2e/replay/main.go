// Replay runs a test in virtual time so that a seed repeats it event for event. It is the program behind make replay and
// make simulate, and must be started in the root of the repository. docs/design/simulator.md explains its use.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"github.com/shardd/shardd/internal/test/replay"
)

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "replay:", err)
		os.Exit(1)
	}
}

func run() error {
	var c replay.Case
	flag.StringVar(&c.Package, "package", replay.DefaultPackage, "the package of the test")
	flag.StringVar(&c.Test, "test", replay.DefaultTest, "the full name of the test or subtest")
	runs := flag.Int("runs", 1, "run each seed this many times, and compare the runs")
	minutes := flag.String("minutes", "", "search new seeds for this long, instead of running the seeds in the arguments")
	overlayDir := flag.String("overlay", "", "only write the patches into this directory, and print GOROOT and the file for go's flag -overlay")
	flag.Parse()

	if *overlayDir != "" {
		goroot, overlay, err := replay.Overlay(*overlayDir)
		if err == nil {
			fmt.Printf("%s\n%s\n", goroot, overlay)
		}
		return err
	}

	var cases []replay.Case
	for _, arg := range flag.Args() {
		var err error
		if c.Seed, err = strconv.ParseInt(arg, 10, 64); err != nil {
			return fmt.Errorf("the seed %q is not a whole number", arg)
		}
		cases = append(cases, c)
	}
	if (len(cases) == 0) == (*minutes == "") {
		return errors.New("name either seeds, as in make replay SEED=7, or a time, as in make simulate MINUTES=10")
	}
	if *runs < 1 {
		return errors.New("the number of runs must be at least 1")
	}

	binary, err := filepath.Abs(filepath.Join("build", "replay", filepath.Base(c.Package)+".test"))
	if err != nil {
		return err
	}
	fmt.Printf("building %s with a patched runtime, which takes some minutes the first time\n", c.Package)
	if err := replay.Build(c.Package, binary); err != nil {
		return err
	}
	if err := os.Chdir(c.Package); err != nil { // as go test does
		return err
	}
	switch {
	case *minutes != "":
		return search(binary, c, *minutes)
	case len(cases) == 1 && *runs == 1:
		r := c.Run(context.Background(), binary, os.Stdout)
		fmt.Println("digest", r.Digest)
		return r.Err
	}
	return compare(binary, cases, *runs)
}

// search lets the test draw new seeds. It starts a process for each.
func search(binary string, c replay.Case, minutes string) error {
	cmd := exec.Command(binary, "-test.run="+c.Pattern(), "-test.v")
	cmd.Env = append(os.Environ(), "SHARDD_TORTURE="+minutes)
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	return cmd.Run()
}

// compare runs each case several times. It fails unless all runs pass, and all runs of a case have the same digest.
func compare(binary string, cases []replay.Case, runs int) error {
	var errs []error
	repeated := 0
	for _, c := range cases {
		results, equal := c.Repeat(context.Background(), binary, runs)
		if i := slices.IndexFunc(results, func(r replay.Result) bool { return r.Err != nil }); i >= 0 {
			fmt.Print(results[i].Output)
			errs = append(errs, fmt.Errorf("seed %d has failed (%w). Repeat it with: %s", c.Seed, results[i].Err, c.Command()))
		}
		if i := slices.IndexFunc(results, func(r replay.Result) bool { return r.Digest != results[0].Digest }); i >= 0 {
			errs = append(errs, fmt.Errorf("the runs of seed %d differ, and SHARDD_STEPS=1 shows at which step: %s",
				c.Seed, results[0].Difference(results[i])))
		}
		if equal > 1 {
			repeated += equal
		}
		fmt.Printf("seed %d: %d of %d runs are equal; the first has the digest %s, and took %s of CPU time\n",
			c.Seed, equal, runs, results[0].Digest, results[0].CPU.Round(100*time.Millisecond))
	}
	if runs > 1 {
		fmt.Printf("%d of %d runs repeat their seed\n", repeated, runs*len(cases))
	}
	return errors.Join(errs...)
}
