package main

import (
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"

	"golang.org/x/sync/errgroup"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

// userInterface is a way to use Shardd, and the nearest way to use etcd.
type userInterface struct {
	name, baseline string
	ours, theirs   door
	mostCallers    int  // 0: no limit
	keyspace       bool // Shardd places its rows itself, so the tables have no chosen shards
}

// userInterfaces lists the interfaces. To add one, write a type with those methods of features_list.go that it supports, and name it
// here.
func userInterfaces() []userInterface {
	native := func(c *featureClusters) *store { return c.native }
	keyspace := func(c *featureClusters) *store { return c.keyspace }
	etcd := func(c *featureClusters) *store { return c.etcd }
	etcdClient, nodePackage := doorTo(etcd, openEtcdAPI), doorTo(native, openNodePackage)
	return []userInterface{
		{name: "go", ours: doorTo(native, openGoAPI), baseline: "etcd", theirs: etcdClient},
		{name: "grpc", ours: doorTo(native, openGRPCAPI), baseline: "etcd", theirs: etcdClient},
		{name: "http", ours: doorTo(native, openHTTPAPI), baseline: "etcd's gateway", theirs: doorTo(etcd, openGatewayAPI)},
		{name: "etcd", ours: doorTo(keyspace, openEtcdAPI), baseline: "etcd", theirs: etcdClient, keyspace: true},
		{name: "shardctl", ours: doorTo(native, openShardctl), baseline: "etcdctl", theirs: doorTo(etcd, openEtcdctl), mostCallers: 4},
		{name: "node", ours: nodePackage, baseline: "etcd, with the package etcd3", theirs: doorTo(etcd, openEtcd3Package)},
		{name: "python", ours: doorTo(native, openPythonPackage), baseline: "the package for Node.js", theirs: nodePackage},
	}
}

// door is one side of an interface.
type door struct {
	store func(*featureClusters) *store
	open  func(context.Context, *store) (api any, err error) // the API is closed when the context ends
	zero  any                                                // of the API's type, which shows its methods before any cluster runs
}

func doorTo[API any](at func(*featureClusters) *store, open func(context.Context, *store) (API, error)) door {
	return door{store: at, open: func(ctx context.Context, s *store) (any, error) { return open(ctx, s) }, zero: *new(API)}
}

// sizes draws the sizes of a row or a table.
type sizes struct {
	rnd   *rand.Rand
	smoke bool
	drawn []string
}

// sizesOf returns a source that depends only on the seed and the name. So both sides of a row get the same sizes.
func (c featuresConfig) sizesOf(name string) sizes {
	h := fnv.New64a()
	h.Write([]byte(name))
	return sizes{rnd: rand.New(rand.NewPCG(c.Seed, h.Sum64())), smoke: c.Smoke}
}

// between holds the least and the largest value of a size.
type between [2]int

// pick returns a size whose logarithm is uniform. A smoke run takes a quarter of the least, but keeps several from becoming one.
func (s *sizes) pick(b between) int {
	if s.smoke {
		return max(b[0]/4, min(b[0], 2))
	}
	return int(math.Round(float64(b[0]) * math.Pow(float64(b[1])/float64(b[0]), s.rnd.Float64())))
}

// draw is pick for a size that the results name.
func (s *sizes) draw(name string, b between) int {
	n := s.pick(b)
	s.drawn = append(s.drawn, fmt.Sprintf("%s %d", name, n))
	return n
}

// tableName is the prefix of a table's keys, without the slash.
type tableName string

const (
	freshTable       tableName = "fresh" // is only read
	writtenTable     tableName = "written"
	overwrittenTable tableName = "overwritten"
	mediumTable      tableName = "medium"
	largeTable       tableName = "large"
	emptyTable       tableName = "empty" // for features that write keys of their own
	spreadTable      tableName = "spread"
	bulkTable        tableName = "bulk"
	archivedTable    tableName = "archived"
)

// setup is the tables that share one start of Shardd and etcd.
type setup struct {
	tables []tableName
	flags  []string // of shardd
}

func setups() []setup {
	return []setup{
		{tables: []tableName{freshTable, writtenTable, overwrittenTable, mediumTable, largeTable, emptyTable}},
		{tables: []tableName{spreadTable}},                                                // its shards would slow down the others
		{tables: []tableName{bulkTable}},                                                  // a snapshot of etcd has all its keys and their history
		{tables: []tableName{archivedTable}, flags: []string{"--archive-interval", "1s"}}, // shortens only the preparation
	}
}

// table is rows with the same value, in shards of equal size.
type table struct {
	name         tableName
	rows, shards int
	value        []byte
	sizes        []string
}

func (c featuresConfig) newTable(name tableName) *table {
	rows, bytes, shards := between{3000, 8000}, between{40, 200}, between{6, 10}
	switch name {
	case emptyTable:
		return &table{name: name, shards: 1, value: randomText(100)}
	case mediumTable:
		rows, bytes = between{100, 300}, between{8 << 10, 48 << 10}
	case largeTable:
		rows, bytes, shards = between{20, 50}, between{300 << 10, 900 << 10}, between{1, 3}
	case spreadTable:
		rows, shards = between{20_000, 40_000}, between{1000, 4000}
	case bulkTable:
		rows, bytes = between{30_000, 100_000}, between{200, 1000}
	}
	s := c.sizesOf(string(name))
	t := &table{name: name, rows: s.draw("rows", rows), value: randomText(s.draw("bytes", bytes)), shards: s.draw("shards", shards)}
	t.sizes = s.drawn
	return t
}

// randomText returns letters that do not compress well.
func randomText(n int) []byte {
	const letters = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_"
	text := make([]byte, n)
	for i := range text {
		text[i] = letters[rand.IntN(len(letters))]
	}
	return text
}

func (t *table) prefix() string   { return string(t.name) + "/" }
func (t *table) key(i int) string { return fmt.Sprintf("%s/%07d", t.name, i) }
func (t *table) anyKey() string   { return t.key(rand.IntN(t.rows)) }

// keys returns n adjacent keys.
func (t *table) keys(from, n int) (keys []string) {
	for i := range n {
		keys = append(keys, t.key(from+i))
	}
	return keys
}

// anyKeys returns n different keys in random order.
func (t *table) anyKeys(n int) (keys []string) {
	for len(keys) < n {
		if key := t.anyKey(); !slices.Contains(keys, key) {
			keys = append(keys, key)
		}
	}
	return keys
}

// store is where rows are kept: Shardd, one of its keyspaces, or etcd.
type store struct {
	*system
	config    featuresConfig
	dir       string   // for the files of tools
	etcdPorts []string // nil for Shardd's own keys
	loader    loader
	tables    map[tableName]*table // that are loaded
}

// loader prepares the data of a store, whichever interface is measured.
type loader interface {
	batcher
	// position returns the place from which a replay of a prefix begins with the next write.
	position(ctx context.Context, prefix string) (string, error)
}

// table loads a table when it is first needed.
func (s *store) table(ctx context.Context, name tableName) (*table, error) {
	if s.tables[name] == nil {
		t := s.config.newTable(name)
		if err := s.write(ctx, t); err != nil {
			return nil, fmt.Errorf("load %s: %w", name, err)
		}
		s.tables[name] = t
	}
	return s.tables[name], nil
}

// write puts each row of a table once.
func (s *store) write(ctx context.Context, t *table) error {
	perBatch := min(100, (1<<20)/len(t.value)) // etcd takes 128 operations and 1.5 MiB
	var batches errgroup.Group
	batches.SetLimit(8)
	for from := 0; from < t.rows; from += perBatch {
		batches.Go(func() error { return s.loader.batch(ctx, t.keys(from, min(perBatch, t.rows-from)), t.value) })
	}
	return batches.Wait()
}

// featureClusters is three nodes of Shardd with one keyspace, and three members of etcd.
type featureClusters struct{ native, keyspace, etcd *store }

func (c *featureClusters) close() {
	_, _ = c.native.close(), c.etcd.close() // only clients are closed, and the data is thrown away
}

func (r *featuresRun) startClusters(ctx context.Context, dir string, s setup) (*featureClusters, error) {
	ports, err := freePorts(9)
	if err != nil {
		return nil, err
	}
	backups := filepath.Join(dir, "backups")
	if err := os.Mkdir(backups, 0o755); err != nil {
		return nil, err
	}
	cluster := sharddCluster{binary: r.shardd, dir: dir, ports: ports[:6], etcd: ports[6:],
		flags: append([]string{"--etcd-keyspace", tenantName(0), "--backup-dir", backups, "--pprof"}, s.flags...)}
	for _, name := range s.tables {
		t := r.newTable(name)
		for i := range t.shards {
			cluster.splits = append(cluster.splits, []byte(t.key(i*t.rows/t.shards)))
		}
	}
	slices.SortFunc(cluster.splits, slices.Compare)
	shardd, err := cluster.start(ctx)
	if err != nil {
		return nil, err
	}
	etcd, err := startEtcd(ctx, r.etcd, dir)
	if err != nil {
		return nil, errors.Join(err, shardd.close())
	}
	newStore := func(of *system, etcdPorts []string) *store {
		return &store{system: of, config: r.featuresConfig, dir: dir, etcdPorts: etcdPorts, tables: map[tableName]*table{}}
	}
	c := &featureClusters{native: newStore(shardd, nil), keyspace: newStore(shardd, cluster.etcd), etcd: newStore(etcd, etcd.endpoints)}
	if err := c.connect(ctx); err != nil {
		c.close()
		return nil, err
	}
	return c, nil
}

// connect creates the keyspace, and gives each store its loader.
func (c *featureClusters) connect(ctx context.Context) error {
	if _, err := c.native.admin.CreateKeyspace(ctx, &pb.CreateKeyspaceRequest{Name: tenantName(0)}); err != nil {
		return err
	}
	keyspace, err := openEtcd(c.keyspace.etcdPorts, 1)
	if err != nil {
		return err
	}
	c.native.closers = append(c.native.closers, keyspace.close)
	c.native.loader = newGoAPI(c.native, c.native.shardd)
	c.keyspace.loader = &etcdAPI{store: c.keyspace, clients: keyspace.clients}
	c.etcd.loader = &etcdAPI{store: c.etcd, clients: c.etcd.etcd}
	return c.keyspace.wait(ctx, func(ctx context.Context) error {
		_, err := keyspace.clients[0].Put(ctx, "ready", "yes")
		return err
	})
}

// oneOf spreads calls over the nodes, as a load balancer would.
func oneOf[T any](nodes []T) T { return nodes[rand.IntN(len(nodes))] }

// boundsOf returns the range of the keys with a prefix.
func boundsOf(prefix string) (lo, hi []byte) { return []byte(prefix), base.PrefixEnd([]byte(prefix)) }
