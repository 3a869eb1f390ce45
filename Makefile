# Short names for the longer commands of this repository. Everything here also runs without make.

# One Go version builds the releases, tests them and measures them. Go downloads it if necessary.
export GOTOOLCHAIN := $(shell cat tools/release/toolchain.txt)

.PHONY: demo build test test-all test-race simulate replay test-console test-s3 test-etcd-programs test-etcd test-sdk test-e2e test-outside test-tools lint test-upgrades ci release release-check bench-micro bench-micro-baseline bench-scale bench-big bench-aged-quick bench-large bench-large-real bench-large-engine bench-release bench-atomic bench-keyspaces bench-growth bench-features bench-sdk bench-figures pgo

# These four targets, and the binaries that the tests build, share their compiled packages. They leave out the tables for debuggers,
# which take a sixth of the compiler's time. Stack traces and profiles do not need them.
QUICK = CGO_ENABLED=0 GOFLAGS="$$(go env GOFLAGS) -gcflags=all=-dwarf=false"

# The main packages of each layer, from the bottom up. The tests of client and cmd run whole nodes.
LAYERS = ./engine ./engine/internal/wal ./shard ./shard/apply ./shard/shardtest ./transport ./snapshotter ./router/... ./placement ./placement/fitness ./placement/plan ./placement/recoveryplan ./placement/stores ./keyspace/... ./backup/backups ./backup/restore ./node/internal/... ./client ./cmd/shardd ./cmd/shardctl ./e2e

test: ## the tests of each layer; about five minutes on two cores
	$(QUICK) go test -vet=off $(LAYERS)

test-all: ## all tests but the long end-to-end ones; Go does not repeat those that make test has passed
	$(QUICK) go test -vet=off ./...

demo: ## three nodes in one process under load, with a summary
	$(QUICK) go run ./cmd/shardd demo --exit --records 20000 --duration 5s

build: ## ./shardd and ./shardctl
	$(QUICK) go build -o . ./cmd/shardd ./cmd/shardctl

test-race: ## the race detector on all packages; needs a C compiler
	CGO_ENABLED=1 go test -race -short -tags invariants,pebblegozstd -timeout 1h ./...

# These two patch Go's runtime, so that a seed decides every event. They run the simulator, unless PACKAGE and TEST name another test.
REPLAY = $(QUICK) go run ./e2e/replay $(if $(PACKAGE),-package $(PACKAGE)) $(if $(TEST),-test '$(TEST)')

MINUTES = 10
simulate: ## new seeds of random clusters under random faults, in virtual time, for MINUTES of real time
	$(REPLAY) -minutes $(MINUTES)

RUNS = 1
replay: ## the run of SEED again, event for event; with RUNS=10, how many of ten runs are equal; SEED may be a list
	$(REPLAY) -runs $(RUNS) -- $(SEED)

test-console: ## the web console in Chromium, with screenshots in build/console; a few minutes
	go test -C node/internal/port/console/browser -count 1 -v .

test-s3: ## backups against a real S3 server on loopback; needs minio on PATH
	@command -v minio >/dev/null || { echo "the MinIO server (minio) is not on PATH"; exit 1; }
	go test -count 1 -v -run InS3 ./cmd/shardctl
	SHARDD_E2E=short go test -count 1 -v -run InS3 ./e2e

test-etcd: ## keyspaces against a real etcd, Kubernetes' storage tests and etcd's robustness validator; ARGS=-short for a quick run
	CGO_ENABLED=0 go test -C e2e/etcd -count 1 -timeout 1h $(ARGS) .

test-etcd-programs: ## etcdctl, Kubernetes, RabbitMQ, Patroni and Vault on a keyspace, and nginx as a proxy; a test fails if its programs are not on PATH
	@command -v nginx >/dev/null || { echo "nginx is not on PATH: install it to run these tests"; exit 1; }
	go test -count 1 -v -run Nginx ./node/internal/port/httpapi
	SHARDD_E2E=programs go test -count 1 -timeout 30m -v ./e2e/programs $(ARGS)

test-sdk: ## linters, type checkers and the suite of the packages for Python and Node.js; installs their tools; ARGS goes to pytest
	bash sdk/check.sh $(ARGS)

test-e2e: ## every test of e2e with a few rounds, and each measurement of bench/figures at its smallest size; CI runs a selection
	SHARDD_E2E=short $(QUICK) go test -count 1 -parallel 8 -timeout 1h -skip IsUpgraded ./e2e
	SHARDD_E2E=short $(QUICK) go test -count 1 -run '^TestFigures' ./bench/figures

test-outside: test-etcd ## test-etcd, the suite of go-datastore, programs that also link etcd's client, and the import with the newest etcd
	$(QUICK) go test -C e2e/datastore -count 1 .
	$(QUICK) bash e2e/etcd/beside.sh
	for p in etcd:server etcdctl:etcdctl etcdutl:etcdutl; do \
		$(QUICK) go build -C e2e/etcd -o $(CURDIR)/build/etcd/$${p%:*} go.etcd.io/etcd/$${p#*:}/v3 || exit; done
	PATH=$(CURDIR)/build/etcd:$$PATH $(QUICK) go test -count 1 ./cmd/shardctl ./internal/etcd

test-tools: ## the chart, the files of a release, the alerts and the dashboard; some tests skip unless helm and promtool are on PATH
	$(QUICK) go test -C tools -count 1 ./...
	$(QUICK) go test -C tools/monitor -count 1 .

lint: ## go vet and staticcheck themselves; CI runs their checks through tools/lint, which is quicker
	staticcheck=$$(go tool -modfile=tools/go.mod -n staticcheck) && for m in . tools e2e/etcd e2e/datastore bench/peers; do \
		(cd $$m && go vet ./... && $$staticcheck ./...) || exit; done

ci: ## what has to pass before a change lands
	bash .ci/run

test-upgrades: ## the last release upgraded node by node, and a killed cluster of every release in api/released.txt
	SHARDD_E2E=long $(QUICK) go test -count 1 -timeout 1h -run IsUpgraded ./e2e

# The only place that has the version. The release program puts it into the binaries, the image and the chart.
VERSION = 0.8.0
release: ## archives, packages, image, chart, manifests and client packages, into build/release-VERSION; takes Go, git, Node.js and Python
	go run -C tools ./release $(VERSION)

TOO_SLOW_FOR_CI = lint test-tools test-race test-e2e test-outside test-upgrades
release-check: $(if $(CHECKS),,$(TOO_SLOW_FOR_CI)) ## those tests, and install, start, upgrade and remove each file in a throw-away root; the script lists the tools that it takes
	bash tools/release/check/run.sh $(VERSION) $(CHECKS)

# Benchmarks measure shardd with the compiler's profile, as it is released.
PROFILE = cmd/shardd/release.pgo
WITH_PACKAGES = bash sdk/bench/with-packages.sh
BUILD_AS_RELEASED = CGO_ENABLED=0 go build -pgo=$(PROFILE) -o build/shardd ./cmd/shardd

# One stage after the other: intake, store (propose, pass, log, apply), pass of three stores, log, frames, apply, read, client.
MICRO = go test -run NONE -benchmem -benchtime 300ms -count 6 -timeout 60m ./bench -bench \
	'Intake|Store|Pass/shards=16|LogAppend/groups=16/sync=false|TransportFrame|Apply/writes=16|Read$$|RoundTrip'

bench-micro: ## the stages of the hot path beside the figures of the last release; about five minutes
	$(MICRO) | tee micro.txt
	go tool -modfile=tools/go.mod benchstat bench/results/micro/release.txt micro.txt

bench-micro-baseline: ## keep the figures of this version for those to come
	$(MICRO) > bench/results/micro/release.txt

# With these flags, the binaries change only if the product's code does. Their checksum decides whether a run can be resumed.
FIGURES_FLAGS = -pgo=$(PROFILE) -trimpath
bench-figures: ## the figures of docs/performance.md, docs/howto/sizing.md and the README; needs etcdctl and etcdutl; about 70 minutes on two cores, and can be resumed; ARGS=-h lists the parts
	CGO_ENABLED=0 go build $(FIGURES_FLAGS) -buildvcs=false -o build/figures/ ./cmd/shardd ./cmd/shardctl
	CGO_ENABLED=0 $(WITH_PACKAGES) go run ./bench/publish $(ARGS)

# ARGS goes to the program of each target below: make bench-big ARGS='--gib 4 --dir /tmp/big'.
bench-scale: ## updates per second on clusters grown from 3 to 12 nodes with a CPU limit each; needs the right to create cgroups
	cd bench/peers && go run . scale $(ARGS)

bench-big: ## YCSB A and C on eight times the memory, beside etcd; needs the right to create cgroups; about 12 minutes and 25 GiB of disk
	cd bench/peers && go run . big $(ARGS)

bench-large: ## the life of a cluster scaled down from 256 GiB a node (ARGS='-rehearsal.gib 1024' for more), and the simulated times of 30 nodes of 4 TiB; about 5 minutes
	go test -count 1 -timeout 1h -v ./bench/figures -run TestRehearsal -rehearsal.gib 256 $(ARGS)
	go test -count 1 -v -run FourTerabytes ./placement/internal/sim ./placement/jobs

bench-large-real: ## that life with three processes of 10 GB each (ARGS='-life.gb 1.2' for less); needs about 65 GB of disk
	SHARDD_E2E=figures go test -count 1 -timeout 2h -v ./bench/figures -run TestFiguresOfALife $(ARGS)

bench-large-engine: ## a random load of one store scaled down from 1 TiB, and fast writes to a follower; about 3 minutes
	go test ./engine -run NONE -bench 'TerabyteLoad|FastFollower' -benchtime 1x -timeout 2h $(ARGS)

RELEASE = $(shell head -n 1 api/released.txt)

bench-release: ## updates and gets beside the last release, both clusters up and loaded in turns; about 15 minutes
	rm -rf build/release && mkdir -p build/release/src
	git archive $(RELEASE) | tar -x -C build/release/src
	cd build/release/src && CGO_ENABLED=0 go build -buildvcs=false -pgo="$$(ls cmd/shardd/*.pgo)" -o .. ./cmd/shardd
	$(BUILD_AS_RELEASED)
	cd bench/peers && go run . builds --old ../../build/release/shardd --new ../../build/shardd $(ARGS)

bench-aged-quick: ## file reads and bytes for each operation on one overwritten store that is scaled down; about a minute
	go test ./engine -run NONE -bench AgedStore -benchtime 1x $(ARGS)

PGO = cd bench/peers && go run . builds --old ../../build/pgo/shardd --new ../../build/pgo/shardd --turns 1 --turn 8s --records 50000 \
	--profiles ../../build/pgo
PGO_KEYSPACES = cd bench/peers && go run . keyspaces --shardd ../../build/pgo/shardd --baseline ../../build/pgo/shardd --repeats 1 \
	--profiles ../../build/pgo
# A load weighs as much as it is profiled. etcd's benchmark has twelve loads, so each of them gets a short turn.
pgo: ## renew the profile that guides the compiler, from updates and gets on 16 and 2,048 shards and in a keyspace, etcd's benchmark, and transfers across shards; about 12 minutes
	rm -rf build/pgo
	CGO_ENABLED=0 go build -trimpath -o build/pgo/shardd ./cmd/shardd
	$(PGO) --only update-c64,a-c256,c-c256
	$(PGO) --only uniform-update-c256 --shards 2048
	$(PGO_KEYSPACES) --only get,puts --duration 8s --keys 20000
	$(PGO_KEYSPACES) --only tool --duration 2s
	cd bench/peers && go build -o ../../build/pgo/etcdnode ./etcdnode && go run . atomic --shardd ../../build/pgo/shardd \
		--etcd ../../build/pgo/etcdnode --repeats 1 --profiles ../../build/pgo
	go tool pprof -proto -output $(PROFILE) build/pgo/shardd build/pgo/*.pprof

bench-atomic: ## CPU time of transactions across shards, beside etcd's STM
	$(BUILD_AS_RELEASED)
	cd bench/peers && go build -o ../../build/etcdnode ./etcdnode && go run . atomic --shardd ../../build/shardd --etcd ../../build/etcdnode

bench-keyspaces: ## keyspaces beside etcd, both through etcd's own client
	cd bench/peers && go run . keyspaces $(ARGS)

bench-growth: ## how costs grow: whole nodes in virtual time, then a meta leader with 1,000 simulated nodes and a million shards; about 4 minutes
	SHARDD_E2E=figures go test -count 1 -timeout 30m -v -run Growth ./bench/figures

bench-features: ## every feature through every interface, beside etcd; needs etcdctl, etcdutl, Node.js and Python; about half an hour; ARGS='--only REGEXP' or ARGS=--smoke
	CGO_ENABLED=0 go build -o build/shardctl ./cmd/shardctl
	$(WITH_PACKAGES) go run -C bench/peers . features --shardctl ../../build/shardctl $(ARGS)

bench-sdk: ## the packages for Python and Node.js beside bare gRPC, and beside etcd3 at etcd; needs etcd on PATH; about 5 minutes
	$(BUILD_AS_RELEASED)
	CGO_ENABLED=0 go build -o build/shardctl ./cmd/shardctl
	SDK_BIN=$(CURDIR)/build $(WITH_PACKAGES) python sdk/bench/run.py $(ARGS)
