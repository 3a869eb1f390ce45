package judge

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
)

func TestSetUps(t *testing.T) {
	tr := newTrial(t)
	for _, r := range []release{tr.old, tr.today} {
		r.build(t)
		r.compile(t, "build", "-o", filepath.Join(r.out, "caller"), filepath.Join(tr.root, "e2e", "judge", "caller", "main.go"))
	}
	for _, setUp := range setUps {
		t.Run(setUp.name, func(t *testing.T) {
			t.Parallel()
			tr.judge(t, func(suspects differences) differences {
				c := &comparison{trial: tr, suspects: suspects, found: differences{}}
				t.Run("run", func(t *testing.T) { c.run(t, setUp.name, setUp.steps) }) // its end stops the clusters
				return c.found
			})
		})
	}
}

// A comparison takes two worlds through a set-up in lockstep, so that both are equally old and meet the same load on the machine.
type comparison struct {
	*trial
	t        *testing.T
	worlds   [2]*world   // of the old release, and of the new one
	suspects differences // of the first run, if this is the second

	mu    sync.Mutex
	found differences
}

// both calls f for both worlds at the same time, and reports whether neither has failed.
func (c *comparison) both(f func(side int, w *world)) bool {
	var wg sync.WaitGroup
	for side, w := range c.worlds {
		wg.Go(func() { f(side, w) })
	}
	wg.Wait()
	return c.worlds[0].failure == "" && c.worlds[1].failure == ""
}

func (c *comparison) run(t *testing.T, name string, steps []step) {
	c.t = t
	for side, own := range []release{c.old, c.today} {
		c.worlds[side] = &world{TB: t, own: own, old: c.old, backups: t.TempDir()}
	}
	for _, step := range steps {
		where := name + ": " + step.name
		if !c.step(where, step) {
			line := "the step fails"
			if c.worlds[0].failure != "" {
				line = "the step fails with the old release, so nothing is compared"
			}
			c.note(where, []string{line}, c.worlds[0].failure, c.worlds[1].failure)
			return
		}
	}
}

// step takes a step in both worlds, and compares them. It reports whether the set-up can go on.
func (c *comparison) step(where string, step step) bool {
	// The first calls after a step cannot be repeated, so they do not wait for the other world.
	first := [2]map[string]result{{}, {}}
	done := c.both(func(side int, w *world) {
		step.do(w)
		for i, s := range w.sites {
			for _, caller := range s.callers {
				if s.running() > 0 {
					first[side][siteName(where, i)+": "+caller.name] = caller.firstReads()
				}
			}
		}
	})
	if !done {
		return false
	}
	for name, old := range first[0] {
		today := first[1][name]
		c.note(name+" at first", lost([]result{old}, []result{today}), old.text, today.text)
	}
	var probes errgroup.Group
	probes.SetLimit(4)
	for i, s := range c.worlds[0].sites {
		if s.running() == 0 {
			continue
		}
		for _, p := range s.probes() {
			if !c.needs(p) {
				continue
			}
			probes.Go(func() error {
				c.probe(siteName(where, i)+": "+p.name, i, p)
				return nil
			})
		}
	}
	_ = probes.Wait() // no probe returns an error
	return c.worlds[0].failure == "" && c.worlds[1].failure == ""
}

// needs reports whether this run has to ask a probe. The second run asks only those that have differed.
func (c *comparison) needs(p probe) bool {
	for line := range c.suspects {
		if strings.Contains(line, ": "+p.name+": ") {
			return true
		}
	}
	return c.suspects == nil
}

func siteName(where string, index int) string {
	if index == 0 {
		return where
	}
	return fmt.Sprintf("%s, cluster %d", where, index+1)
}

// probe asks a cluster in both worlds. While the answers differ it asks again, for about as long as reports take to arrive.
func (c *comparison) probe(name string, site int, p probe) {
	const samples, pause = 5, time.Second
	var results [2][]result
	unlisted := func(line string) bool { return !c.allowed.allow(name + ": " + line) }
	for n := 0; c.both(func(side int, w *world) { results[side] = append(results[side], p.ask(w.sites[site])) }); n++ {
		lines := lost(results[0], results[1])
		if n == samples-1 || !slices.ContainsFunc(lines, unlisted) {
			c.note(name, lines, results[0][n].text, results[1][n].text)
			return
		}
		time.Sleep(pause)
	}
}

// note records differences, and keeps the two outputs.
func (c *comparison) note(name string, lines []string, old, today string) {
	if len(lines) == 0 {
		return
	}
	c.keep(c.t, name+".old", old)
	more := "see " + c.keep(c.t, name+".new", today) + " and .old"
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, line := range lines {
		c.found[name+": "+line] = more
	}
}
