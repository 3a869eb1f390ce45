package simulator

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"time"
)

// scrubbedWithin is the time from the start of a node until its scrub has read a store as small as these.
const scrubbedWithin = 70 * time.Second

// valueFiles returns the names of the files of values of a node that does not run.
func (c *cluster) valueFiles(m *member) []string {
	sizes, err := m.Disk().Files(dataDir)
	if err != nil {
		c.timeline.Errorf("list the files of %s: %v", m, err)
	}
	return slices.DeleteFunc(slices.Sorted(maps.Keys(sizes)), func(name string) bool {
		return sizes[name] == 0 || !strings.HasSuffix(name, ".blob")
	})
}

// editFile changes a file of a node that does not run, and notes it as damaged if edit says so.
func (c *cluster) editFile(m *member, name string, edit func(data []byte) (changed bool)) (changed bool) {
	if err := m.Disk().EditFile(path.Join(dataDir, name), func(data []byte) []byte {
		changed = edit(data)
		return data
	}); err != nil {
		c.timeline.Errorf("damage %s of %s: %v", name, m, err)
	}
	if changed {
		m.damaged, m.flipped = true, append(m.flipped, name)
	}
	return changed
}

// zeroValues overwrites a sector in a file of values with zeros. The node has to get rid of the file without a restart.
func (in *incident) zeroValues() bool {
	if in.target = in.storm.suspect; !in.storm.mayLoseANode() {
		return false
	}
	return in.outage("is killed, and a sector of values is zeroed", func(m *member) {
		in.ended(m, m.Crash(100, 0))
		if names := in.valueFiles(m); len(names) > 0 {
			name := pick(in.dice, names...)
			in.editFile(m, name, func(data []byte) bool {
				at := in.dice.IntN(len(data)) &^ 511
				in.timeline.Logf("the sector at byte %d of %d is zeroed in %s", at, len(data), name)
				clear(data[at:min(at+512, len(data))])
				return true
			})
		}
	})
}

// counter returns the value of a counter of a node that runs.
func (c *cluster) counter(m *member, name string) (sum float64) {
	families, err := m.node.Metrics().Gather()
	c.must("gather the metrics of "+m.String(), err)
	for _, family := range families {
		if family.GetName() == name {
			for _, metric := range family.GetMetric() {
				sum += metric.GetCounter().GetValue()
			}
			return sum
		}
	}
	c.must("read a counter of "+m.String(), fmt.Errorf("there is no %s", name))
	return 0
}

// hasDamagedFile reports whether a file that a fault has damaged may still be on the disk of the node.
func (m *member) hasDamagedFile() bool {
	files, err := m.Disk().Files(dataDir)
	return slices.ContainsFunc(m.flipped, func(name string) bool { return err != nil || files[name] > 0 })
}

// checkADamagedValueIsRepaired flips a bit in one live value on a cluster at rest. Either a read meets it or only the scrub does.
// It may cost one replica, and no operator helps.
func (s *simulation) checkADamagedValueIsRepaired(read bool) {
	if len(s.all()) < 3 || s.scenario.settings.NoBalance || slices.ContainsFunc(s.all(), (*member).hasDamagedFile) {
		return
	}
	_, value := ballast(0)
	for _, m := range shuffled(s.dice, s.all()) {
		s.ended(m, m.Stop())
		damaged := slices.ContainsFunc(s.valueFiles(m), func(name string) bool {
			return s.editFile(m, name, func(data []byte) bool {
				at := bytes.Index(data, value[1000:1032]) // not found in an encrypted file, for which the storms flip bits
				if at >= 0 {
					s.timeline.Logf("%s is stopped, and a bit of a value flips in %s (it is read: %t)", m, name, read)
					data[at] ^= 1
				}
				return at >= 0
			})
		})
		s.restart(m)
		s.repair()
		if damaged {
			s.awaitRepair(m, read)
			return
		}
	}
}

func (s *simulation) awaitRepair(m *member, read bool) {
	stopped := func() float64 { return s.counter(m, "shardd_shard_faults_total") }
	if read {
		s.checkReplicasAreEqual()
		if stopped() > 0 && s.counter(m, "shardd_engine_corruptions_total") == 0 {
			s.timeline.Errorf("a replica of %s has stopped at a damaged value, and the node knows of no damaged file", m)
		}
	}
	s.await("the damaged file is found and repaired", scrubbedWithin+healthyWithin, func(ctx context.Context) error {
		if m.hasDamagedFile() {
			return fmt.Errorf("%s still has one of the damaged files %s", m, m.flipped)
		}
		return s.health(ctx)
	})
	if n := stopped(); n > 1 {
		s.timeline.Errorf("one damaged value has stopped %g replicas of %s", n, m)
	}
	m.damaged = false
	s.repair()
}
