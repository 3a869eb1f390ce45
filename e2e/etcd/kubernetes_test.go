package etcd

import (
	"context"
	"errors"
	"go/ast"
	"go/parser"
	"go/token"
	"os/exec"
	"path/filepath"
	"reflect"
	"runtime"
	"strings"
	"testing"

	"k8s.io/apiserver/pkg/features"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/etcd3"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/apiserver/pkg/util/feature"
	"k8s.io/component-base/featuregate"
	featuretesting "k8s.io/component-base/featuregate/testing"
)

// storageTest is one of Kubernetes' exported storage tests.
type storageTest struct {
	name string
	run  func(context.Context, *testing.T, *podStore)
	// gate is a feature gate of Kubernetes that the test needs to be off.
	gate featuregate.Feature
	// deadline says why the test can fail on a busy machine. -short skips such a test.
	deadline string
}

func nameOf(function any) string {
	return strings.TrimPrefix(filepath.Ext(runtime.FuncForPC(reflect.ValueOf(function).Pointer()).Name()), ".")
}

// plain returns a test that needs only the store. S is the interface by which it takes the store.
func plain[S storage.Interface](run func(context.Context, *testing.T, S)) storageTest {
	return storageTest{name: nameOf(run), run: func(ctx context.Context, t *testing.T, s *podStore) {
		run(ctx, t, storage.Interface(s).(S))
	}}
}

// with returns a test that also needs a helper of the store.
func with[S storage.Interface, H any](run func(context.Context, *testing.T, S, H), helper func(*podStore) H) storageTest {
	return storageTest{name: nameOf(run), run: func(ctx context.Context, t *testing.T, s *podStore) {
		run(ctx, t, storage.Interface(s).(S), helper(s))
	}}
}

func (s storageTest) without(gate featuregate.Feature) storageTest {
	s.gate = gate
	return s
}

func (s storageTest) timed(deadline string) storageTest {
	s.deadline = deadline
	return s
}

func storageTests() []storageTest {
	const eventDeadline = "each event must arrive within 150 ms"
	return []storageTest{
		with(storagetesting.RunTestCreate, (*podStore).checkKey),
		plain(storagetesting.RunTestCreateWithTTL),
		plain(storagetesting.RunTestCreateWithKeyExist),
		with(storagetesting.RunTestGet, (*podStore).raiseRevision),
		plain(storagetesting.RunTestKeySchema),
		plain(storagetesting.RunTestUnconditionalDelete),
		plain(storagetesting.RunTestConditionalDelete),
		plain(storagetesting.RunTestDeleteWithSuggestion),
		plain(storagetesting.RunTestDeleteWithSuggestionAndConflict),
		plain(storagetesting.RunTestDeleteWithConflict),
		plain(storagetesting.RunTestDeleteWithSuggestionOfDeletedObject),
		plain(storagetesting.RunTestValidateDeletionWithSuggestion),
		plain(storagetesting.RunTestValidateDeletionWithOnlySuggestionValid),
		plain(storagetesting.RunTestPreconditionalDeleteWithSuggestion),
		plain(storagetesting.RunTestPreconditionalDeleteWithOnlySuggestionPass),
		with(storagetesting.RunTestGuaranteedUpdate, (*podStore).checkKey),
		plain(storagetesting.RunTestGuaranteedUpdateWithTTL),
		plain(storagetesting.RunTestGuaranteedUpdateChecksStoredData),
		plain(storagetesting.RunTestGuaranteedUpdateWithConflict),
		plain(storagetesting.RunTestGuaranteedUpdateWithSuggestionAndConflict),
		plain(storagetesting.RunTestTransformationFailure),
		{name: "RunTestOptimisticConcurrency", run: func(ctx context.Context, t *testing.T, s *podStore) {
			storagetesting.RunTestOptimisticConcurrency(ctx, t, s, false, s.lists)
		}},
		{name: "RunTestDeleteOnce", run: func(ctx context.Context, t *testing.T, s *podStore) {
			storagetesting.RunTestDeleteOnce(ctx, t, s, "", s.codec)
		}},
		{name: "RunTestUpdateOnce", run: func(ctx context.Context, t *testing.T, s *podStore) {
			storagetesting.RunTestUpdateOnce(ctx, t, s, "", s.codec)
		}},

		{name: "RunTestDeleteExpectedTransformOrDecodeError", run: func(ctx context.Context, t *testing.T, s *podStore) {
			storagetesting.RunTestDeleteExpectedTransformOrDecodeError(ctx, t, s, s.setCorrupt)
		}},
		{name: "RunTestDeleteWithConflictAndMissingExpectedTransformOrDecodeError", run: func(ctx context.Context, t *testing.T, s *podStore) {
			storagetesting.RunTestDeleteWithConflictAndMissingExpectedTransformOrDecodeError(ctx, t, s, s.setCorrupt)
		}},
		{name: "RunTestDeleteWithSuggestionAndMissingExpectedTransformOrDecodeError", run: func(ctx context.Context, t *testing.T, s *podStore) {
			storagetesting.RunTestDeleteWithSuggestionAndMissingExpectedTransformOrDecodeError(ctx, t, s)
		}},
		{name: "RunTestGetListWithErrorAggregation", run: func(ctx context.Context, t *testing.T, s *podStore) {
			s.Interface = etcd3.NewStoreWithUnsafeCorruptObjectDeletion(s.Interface, pods)
			storagetesting.RunTestGetListWithErrorAggregation(ctx, t, s, s.corruption())
		}},
		with(storagetesting.RunTestGetListWithoutErrorAggregation, (*podStore).corruption).without(features.AllowUnsafeMalformedObjectDeletion),

		{name: "RunTestList", run: func(ctx context.Context, t *testing.T, s *podStore) {
			storagetesting.RunTestList(ctx, t, s, s.compact(), false, s.lists)
			if s.gets.GetStreamReadsAndReset() == 0 {
				t.Error("the store has never used RangeStream")
			}
		}},
		{name: "RunTestConsistentList", run: func(ctx context.Context, t *testing.T, s *podStore) {
			storagetesting.RunTestConsistentList(ctx, t, s, s.raiseRevision(), false, true, false)
		}},
		{name: "RunTestGetListNonRecursive", run: func(ctx context.Context, t *testing.T, s *podStore) {
			storagetesting.RunTestGetListNonRecursive(ctx, t, s.raiseRevision(), s)
		}},
		{name: "RunTestCompactRevision", run: func(ctx context.Context, t *testing.T, s *podStore) {
			storagetesting.RunTestCompactRevision(ctx, t, s, s.raiseRevision(), s.compact())
		}},
		{name: "RunTestStats", run: func(ctx context.Context, t *testing.T, s *podStore) {
			if err := s.EnableResourceSizeEstimation(s.keys); err != nil {
				t.Fatal(err)
			}
			storagetesting.RunTestStats(ctx, t, s, s.codec, s.prefix, true)
		}},
		plain(storagetesting.RunTestGetListRecursivePrefix),
		with(storagetesting.RunTestListContinuation, (*podStore).checkCalls),
		with(storagetesting.RunTestListPaginationRareObject, (*podStore).checkCalls),
		with(storagetesting.RunTestListContinuationWithFilter, (*podStore).checkCalls),
		with(storagetesting.RunTestListInconsistentContinuation, (*podStore).compact),
		plain(storagetesting.RunTestListResourceVersionMatch),
		plain(storagetesting.RunTestListPaging),
		plain(storagetesting.RunTestNamespaceScopedList),

		plain(storagetesting.RunTestWatch),
		with(storagetesting.RunTestWatchFromZero, (*podStore).compact),
		plain(storagetesting.RunTestDeleteTriggerWatch),
		plain(storagetesting.RunTestWatchFromNonZero),
		plain(storagetesting.RunTestDelayedWatchDelivery).timed("10 events must arrive before the test's last write returns"),
		plain(storagetesting.RunTestWatchError),
		with(storagetesting.RunTestWatchWithUnsafeDelete, (*podStore).corruption),
		plain(storagetesting.RunTestWatchContextCancel),
		plain(storagetesting.RunTestWatcherTimeout).timed("22 writes and their events must take less than 12.5 s"),
		plain(storagetesting.RunTestWatchInitializationSignal).timed("a write must take less than 5 s"),
		with(storagetesting.RunOptionalTestProgressNotify, (*podStore).raiseRevision),
		plain(storagetesting.RunTestClusterScopedWatch),
		plain(storagetesting.RunTestNamespaceScopedWatch),
		plain(storagetesting.RunSendInitialEventsBackwardCompatibility),
		plain(storagetesting.RunWatchSemantics).timed(eventDeadline),
		plain(storagetesting.RunWatchSemanticInitialEventsExtended).timed(eventDeadline),
		plain(storagetesting.RunWatchListMatchSingle).timed(eventDeadline),
		plain(storagetesting.RunWatchErrorIsBlockingFurtherEvents),
		{name: "RunTestWatchDeleteEventObjectHaveLatestRV", run: func(ctx context.Context, t *testing.T, s *podStore) {
			storagetesting.RunTestWatchDeleteEventObjectHaveLatestRV(ctx, t, s, true, false, nil)
		}},
		{name: "RunTestWatchDeleteEventObjectHaveLatestRV/WithoutPrevKV", run: func(ctx context.Context, t *testing.T, s *podStore) {
			storagetesting.RunTestWatchDeleteEventObjectHaveLatestRV(ctx, t, s, true, true, s.watches)
		}},
		{name: "RunTestWatchWithoutPrevKVReverseError", run: func(ctx context.Context, t *testing.T, s *podStore) {
			err := errors.New("this key names no pod")
			s.podOfKey = func(string) (string, string, error) { return "", "", err }
			storagetesting.RunTestWatchWithoutPrevKVReverseError(ctx, t, s, err)
		}},
		{name: "RunTestWatchMultiKeyTransaction", run: func(ctx context.Context, t *testing.T, s *podStore) {
			storagetesting.RunTestWatchMultiKeyTransaction(ctx, t, s, s.other)
		}},
		{name: "RunTestWatchResync", run: func(ctx context.Context, t *testing.T, s *podStore) {
			storagetesting.RunTestWatchResync(ctx, t, s, false, false, s.compact(), nil, nil)
		}},
		{
			name: "RunTestWatchDispatchBookmarkEvents", deadline: "a write must take less than 3 s",
			run: func(ctx context.Context, t *testing.T, s *podStore) {
				storagetesting.RunTestWatchDispatchBookmarkEvents(ctx, t, s, false)
			},
		},
		{
			name: "RunTestOptionalWatchBookmarksWithCorrectResourceVersion", deadline: "a bookmark must arrive within 3 s",
			run: func(ctx context.Context, t *testing.T, s *podStore) {
				// Only the watch cache sends bookmarks.
				storagetesting.RunTestOptionalWatchBookmarksWithCorrectResourceVersion(ctx, t, s.behindWatchCache(t))
			},
		},
	}
}

// TestKubernetesStorage runs each of Kubernetes' storage tests on a new keyspace, through Kubernetes' own etcd3 store. The tests
// run one at a time, because feature gates are global.
func TestKubernetesStorage(t *testing.T) {
	c := startSteadyCluster(t)
	for _, test := range storageTests() {
		t.Run(test.name, func(t *testing.T) {
			if test.deadline != "" && testing.Short() {
				t.Skipf("depends on the machine's speed: %s", test.deadline)
			}
			if test.gate != "" {
				featuretesting.SetFeatureGateDuringTest(t, feature.DefaultFeatureGate, test.gate, false)
			}
			test.run(t.Context(), t, newPodStore(t, c))
		})
	}
}

// BenchmarkKubernetesStorage runs Kubernetes' exported storage benchmarks, with 1,000 pods.
func BenchmarkKubernetesStorage(b *testing.B) {
	c := startSteadyCluster(b)
	config, data := storagetesting.StoreConfigForBenchmarks(), storagetesting.PrepareBenchmarkData(10, 100, 10)
	s := newStoreOf(b, c, config.Codec, config.NewFunc, config.NewListFunc)
	if err := storagetesting.PrecreateBenchmarkPods(b.Context(), s, data); err != nil {
		b.Fatal(err)
	}
	b.Run("List", func(b *testing.B) { storagetesting.RunBenchmarkStoreList(b.Context(), b, s, data, false) })
	b.Run("Stats", func(b *testing.B) { storagetesting.RunBenchmarkStoreStats(b.Context(), b, s) })
	b.Run("Write", func(b *testing.B) { storagetesting.RunBenchmarkWriteThroughput(b.Context(), b, s, data, false, nil) })
}

// TestAllStorageTestsOfKubernetesAreCalled fails if a new version of Kubernetes exports a Run function that this file lacks.
func TestAllStorageTestsOfKubernetesAreCalled(t *testing.T) {
	parse := func(path string) *ast.File { return must(parser.ParseFile(token.NewFileSet(), path, nil, 0))(t) }
	called := map[string]bool{}
	for n := range ast.Preorder(parse("kubernetes_test.go")) {
		if selector, ok := n.(*ast.SelectorExpr); ok {
			called[selector.Sel.Name] = true
		}
	}
	dir := must(exec.Command("go", "list", "-find", "-f", "{{.Dir}}", "k8s.io/apiserver/pkg/storage/testing").Output())(t)
	exported := 0
	for _, path := range must(filepath.Glob(filepath.Join(strings.TrimSpace(string(dir)), "*.go")))(t) {
		for _, decl := range parse(path).Decls {
			if f, ok := decl.(*ast.FuncDecl); ok && f.Recv == nil && strings.HasPrefix(f.Name.Name, "Run") {
				if exported++; !called[f.Name.Name] {
					t.Errorf("%s is not called: add it to storageTests", f.Name.Name)
				}
			}
		}
	}
	if exported < len(storageTests()) {
		t.Errorf("found only %d Run functions in %s", exported, dir)
	}
}
