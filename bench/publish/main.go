// Publish measures one build, and writes the figures of docs/performance.md, docs/howto/sizing.md and the README. `make bench-figures`
// builds the binaries, and then runs it in the top folder of the checkout.
//
// Each part of a run is a command of bench/peers or a test of bench/figures.
//
// The results collect in bench/results/pending/CHECKSUM.
// The checksum is that of the binaries, so builds never mix, and a commit that changes only tests or pages continues the same run.
// Once all parts are done, that folder replaces bench/results/figures, and the pages are written from pages.tmpl.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
)

// These paths begin at the top of the checkout.
const (
	binDir       = "build/figures"
	pendingDir   = "bench/results/pending"
	publishedDir = "bench/results/figures"
)

func main() {
	smoke := flag.Bool("smoke", false, "try the parts at their smallest size, below "+binDir+", and publish nothing")
	pagesOnly := flag.Bool("pages", false, "measure nothing, and write the pages again from "+publishedDir)
	flag.Usage = func() {
		fmt.Fprintln(os.Stderr, "usage: make bench-figures ARGS='[FLAG] [PART...]'")
		flag.PrintDefaults()
		fmt.Fprintln(os.Stderr, "The default is all parts that have no result. To repeat a part, delete its folder.")
		for _, p := range parts() {
			fmt.Fprintf(os.Stderr, "  %-10s about %d minutes\n", p.name, p.minutes)
		}
	}
	flag.Parse()
	var err error
	if *pagesOnly {
		err = writePages(".", publishedDir)
	} else {
		err = measure(flag.Args(), *smoke)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "publish:", err)
		os.Exit(1)
	}
}

func measure(names []string, smoke bool) error {
	wanted, err := selectParts(names)
	if err != nil {
		return err
	}
	root, err := os.Getwd()
	if err != nil {
		return err
	}
	lock, err := os.Open(filepath.Join(root, binDir))
	if err != nil {
		return fmt.Errorf("%w: start this program with make bench-figures", err)
	}
	defer lock.Close()
	err = syscall.Flock(int(lock.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
	if err != nil {
		return fmt.Errorf("lock %s: %w: wait for the other run to end", binDir, err)
	}
	b, err := describeBuild(root)
	if err != nil {
		return err
	}
	if !b.profiled && !smoke {
		return errors.New("shardd was built without the compiler's profile, unlike a release: leave FIGURES_FLAGS unset, or pass -smoke")
	}
	r, err := openRun(root, b, smoke)
	if err != nil {
		return err
	}
	return r.advance(wanted, r.execute)
}
