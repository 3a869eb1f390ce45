package placement

import (
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/copyset"
	"github.com/shardd/shardd/placement/plan"
)

// firstShards returns the first shards of a cluster. zones has one letter for each node.
func firstShards(t *testing.T, v clusterversion.Version, zones string, shards int) []*base.Descriptor {
	t.Helper()
	var nodes []Node
	for i, z := range zones {
		nodes = append(nodes, Node{Address: fmt.Sprintf("h%d:1", i), Labels: map[string]string{"zone": string(z)}})
	}
	var splits [][]byte
	for i := range shards - 1 {
		splits = append(splits, fmt.Appendf(nil, "k%03d", i))
	}
	f, err := newBootstrap(sampleCluster(), nodes, splits)
	if err != nil {
		t.Fatal(err)
	}
	f.Version = v
	_, descs := f.Descriptors()
	return descs
}

// describePlacement returns the number of shards on each set of nodes, and the difference between the nodes' replica counts.
func describePlacement(shards []*base.Descriptor) (sets map[string]int, spread int) {
	sets = map[string]int{}
	replicas := map[base.StoreID]int{}
	for _, d := range shards {
		on := base.StoresOf(d)
		slices.Sort(on)
		sets[fmt.Sprint(on)]++
		for _, id := range on {
			replicas[id]++
		}
	}
	return sets, spreadOf(slices.Collect(maps.Keys(replicas)), replicas)
}

// Nodes of different releases must compute the same first shards, so the results of this test may never change.
func TestFirstShardsArePlacedOnCopysets(t *testing.T) {
	for _, c := range []struct {
		version     clusterversion.Version
		zones, want string
	}{
		{clusterversion.V4, "aaaaaaaaaaaa", "map[[n1 n2 n3]:6 [n10 n11 n12]:6 [n4 n5 n6]:6 [n7 n8 n9]:6]"},
		{clusterversion.V4, "aabbcc", "map[[n1 n3 n5]:12 [n2 n4 n6]:12]"},
		{clusterversion.V4, "aaaaaaa", "map[[n1 n2 n3]:4 [n1 n2 n7]:4 [n1 n3 n7]:3 [n2 n3 n7]:3 [n4 n5 n6]:10]"},
		{clusterversion.V4, "aaabbbcc", "map[[n1 n4 n7]:8 [n2 n5 n8]:8 [n3 n6 n7]:4 [n3 n6 n8]:4]"},
		{clusterversion.V3, "aaaaaa", "map[[n1 n2 n3]:4 [n1 n2 n6]:4 [n1 n5 n6]:4 [n2 n3 n4]:4 [n3 n4 n5]:4 [n4 n5 n6]:4]"},
	} {
		if sets, _ := describePlacement(firstShards(t, c.version, c.zones, 24)); fmt.Sprint(sets) != c.want {
			t.Errorf("version %s, zones %s: got %v, want %s", c.version, c.zones, sets, c.want)
		}
	}
}

func TestFirstShardsFillAnyNumberOfNodesEvenly(t *testing.T) {
	for zones := "aaaaaa"; len(zones) <= 20; zones += "a" {
		shards := firstShards(t, clusterversion.V4, zones, 4*len(zones))
		leaders := map[base.StoreID]int{}
		for _, d := range shards {
			if err := d.Validate(); err != nil {
				t.Fatal(err)
			}
			leaders[d.Replicas[0].Store]++
		}
		_, spread := describePlacement(shards)
		if len(leaders) != len(zones) || spread > 2 || spreadOf(slices.Collect(maps.Keys(leaders)), leaders) > 2 {
			t.Errorf("%d nodes: replica counts differ by %d, and the leader counts are %v", len(zones), spread, leaders)
		}
	}
}

// scatterFromThreeNodes runs a scatter of shards that begin on n1, n2 and n3. Each step ends the oldest move.
func scatterFromThreeNodes(t *testing.T, weights []copyset.Weight, n int) (shards []*base.Descriptor, moves int) {
	t.Helper()
	w := ScatterInput{Nodes: map[base.StoreID]NodeStatus{}, Fits: func(*base.Descriptor, base.StoreID, base.StoreID) bool { return true }}
	var members []plan.Member
	for i, weight := range weights {
		id := base.StoreID(i + 1)
		w.Nodes[id] = NodeStatus{ID: id, Heard: true, Alive: true, Weight: weight}
		members = append(members, plan.Member{ID: id})
	}
	layout := plan.CopysetsOfNewCluster(members, &plan.Uniform{Voters: 3})
	w.Copysets = func(*base.Descriptor) *copyset.Layout { return layout }
	shards = firstShards(t, clusterversion.V4, "aaa", n)
	for _, d := range shards {
		w.Shards = append(w.Shards, ScatterShard{Desc: d})
	}
	for j := (&Job{Spec: JobSpec{Kind: JobScatter}}); moves < 10*n; moves++ {
		if j.Moves = append(j.Moves, NextScatter(j, w).Start...); len(j.Moves) == 0 {
			break
		}
		m := j.Moves[0]
		d := w.desc(m.Shard)
		d.Replicas[slices.Index(base.StoresOf(d), m.From)].Store = m.To
		j.Moves = j.Moves[1:]
	}
	return shards, moves
}

func TestAScatterMovesWholeShardsToCopysets(t *testing.T) {
	for _, c := range []struct{ nodes, shards, sets, moves int }{
		{12, 48, 4, 108}, {12, 50, 4, 111}, {12, 5, 4, 9}, {6, 7, 2, 9}, {13, 52, 16, 140}, {14, 56, 20, 150},
	} {
		shards, moves := scatterFromThreeNodes(t, make([]copyset.Weight, c.nodes), c.shards)
		if sets, spread := describePlacement(shards); len(sets) > c.sets || spread > 1 || moves > c.moves {
			t.Errorf("%d shards on %d nodes: after %d moves, counts differ by %d on the sets %v", c.shards, c.nodes, moves, spread, sets)
		}
	}
}

func TestAScatterGivesLargeNodesMoreReplicas(t *testing.T) {
	shards, _ := scatterFromThreeNodes(t, copyset.Weigh([]uint64{1, 1, 1, 1, 1, 1, 2, 2, 2}), 40)
	if sets, _ := describePlacement(shards); fmt.Sprint(sets) != "map[[n1 n2 n3]:10 [n4 n5 n6]:10 [n7 n8 n9]:20]" {
		t.Errorf("the shards are on %v", sets)
	}
}
