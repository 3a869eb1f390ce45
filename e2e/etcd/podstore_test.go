package etcd

import (
	"context"
	"errors"
	"strconv"
	"sync/atomic"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"k8s.io/apimachinery/pkg/api/apitesting"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apiserver/pkg/apis/example"
	examplev1 "k8s.io/apiserver/pkg/apis/example/v1"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/cacher"
	"k8s.io/apiserver/pkg/storage/etcd3"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/apiserver/pkg/storage/value"
	"k8s.io/utils/clock"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
)

// storedPrefix is what the store's transformer puts before each value. Kubernetes' tests expect this one.
const storedPrefix = "test!"

// podStore is Kubernetes' etcd3 store on a keyspace, with the helpers that Kubernetes' tests ask for.
type podStore struct {
	storage.Interface
	codec       runtime.Codec
	prefix      *storagetesting.PrefixTransformer
	transformer swappedTransformer
	podOfKey    storage.ReverseKeyFunc // a test may replace it before it watches

	gets    *storagetesting.KVRecorder // the store's own requests
	lists   *storagetesting.KubernetesRecorder
	watches *storagetesting.WatchRecorder
	other   *clientv3.Client // for all other requests
}

var pods = schema.GroupResource{Resource: "pods"}

func newPod() runtime.Object     { return &example.Pod{} }
func newPodList() runtime.Object { return &example.PodList{} }

func podKey(pod runtime.Object) (string, error) { return storage.NamespaceKeyFunc("/pods", pod) }

// newPodStore returns a store for the small pods of Kubernetes' tests.
func newPodStore(t testing.TB, c *harness.Cluster) *podStore {
	scheme := runtime.NewScheme()
	metav1.AddToGroupVersion(scheme, metav1.SchemeGroupVersion)
	if err := errors.Join(example.AddToScheme(scheme), examplev1.AddToScheme(scheme)); err != nil {
		t.Fatal(err)
	}
	return newStoreOf(t, c, apitesting.TestCodec(serializer.NewCodecFactory(scheme), examplev1.SchemeGroupVersion), newPod, newPodList)
}

// newStoreOf returns a store for the given type of pod, on a new keyspace. Its client spreads the requests over all nodes.
func newStoreOf(t testing.TB, c *harness.Cluster, codec runtime.Codec, newPod, newPodList func() runtime.Object) *podStore {
	cfg := clientv3.Config{Endpoints: c.EtcdAddrs(), Logger: zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithAuthority(hostOf(createKeyspace(t, c)))}}
	client, other := must(kubernetes.New(cfg))(t), must(clientv3.New(cfg))(t)
	t.Cleanup(func() { _, _ = client.Close(), other.Close() })

	s := &podStore{
		codec: codec, prefix: storagetesting.NewPrefixTransformer([]byte(storedPrefix), false),
		podOfKey: storagetesting.PodReverseKeyFunc("/pods", true),
		lists:    storagetesting.NewKubernetesRecorder(client.Kubernetes), watches: storagetesting.NewWatchRecorder(client.Watcher), other: other,
	}
	s.gets = storagetesting.NewKVRecorder(client.KV, s.lists)
	client.KV, client.Kubernetes, client.Watcher = s.gets, s.lists, s.watches
	s.transformer.swap(s.prefix)

	compactor := etcd3.NewCompactor(other, 0, clock.RealClock{}, nil)
	t.Cleanup(compactor.Stop)
	leases := etcd3.NewDefaultLeaseManagerConfig()
	leases.ReuseDurationSeconds = 1 // the tests wait for leases to expire
	versioner := storage.APIObjectVersioner{}
	podOfKey := func(key string) (name, namespace string, err error) { return s.podOfKey(key) }
	store := must(etcd3.New(client, compactor, codec, newPod, newPodList, podOfKey, "", "/pods/", pods,
		&s.transformer, leases, etcd3.NewDefaultDecoder(codec, versioner), versioner))(t)
	t.Cleanup(store.Close)
	s.Interface = store
	return s
}

// behindWatchCache returns the store behind the watch cache of an API server.
func (s *podStore) behindWatchCache(t *testing.T) storage.Interface {
	cache := must(cacher.NewCacherFromConfig(cacher.Config{
		Storage: s, Versioner: s.Versioner(), GroupResource: pods, ResourcePrefix: "/pods",
		EventsHistoryWindow: cacher.DefaultEventFreshDuration, KeyFunc: podKey, GetAttrsFunc: storage.DefaultNamespaceScopedAttr,
		NewFunc: newPod, NewListFunc: newPodList, Codec: s.codec,
	}))(t)
	t.Cleanup(cache.Stop)
	if err := cache.Wait(t.Context()); err != nil {
		t.Fatal(err)
	}
	store := cacher.NewCacheDelegator(cache, s)
	t.Cleanup(store.Stop)
	return store
}

// checkKey checks that a key holds a pod without the fields that the store must not write.
func (s *podStore) checkKey() storagetesting.KeyValidation {
	return func(ctx context.Context, t *testing.T, key string) {
		kvs := must(s.other.Get(ctx, key))(t).Kvs
		if len(kvs) != 1 {
			t.Fatalf("key %q does not exist", key)
		}
		pod := must(runtime.Decode(s.codec, kvs[0].Value[len(storedPrefix):]))(t).(*example.Pod)
		if pod.ResourceVersion != "" || pod.GetSelfLink() != "" {
			t.Errorf("key %q has a resource version or a self link: %v", key, pod.ObjectMeta)
		}
	}
}

// checkCalls checks how many objects and pages a list has read. The store doubles the size of each further page.
func (s *podStore) checkCalls() storagetesting.CallsValidation {
	return func(t *testing.T, pageSize, objects uint64) {
		pages := uint64(1)
		for read := uint64(1); pageSize > 0 && read < objects; read += pageSize << (pages - 1) {
			pages++
		}
		gotObjects, gotPages := s.prefix.GetReadsAndReset(), s.gets.GetReadsAndReset()+s.gets.GetStreamReadsAndReset()
		if gotObjects != objects || gotPages != pages {
			t.Errorf("the list has read %d objects in %d pages, want %d in %d", gotObjects, gotPages, objects, pages)
		}
	}
}

func (s *podStore) raiseRevision() storagetesting.IncreaseRVFunc {
	return func(ctx context.Context, t *testing.T) int64 {
		return must(s.other.Put(ctx, "unrelated", ""))(t).Header.Revision
	}
}

// compact compacts as an API server does, and waits until the store has noticed.
func (s *podStore) compact() storagetesting.Compaction {
	return func(ctx context.Context, t *testing.T, resourceVersion string) {
		revision := must(strconv.ParseInt(resourceVersion, 10, 64))(t)
		// The first call only learns the version of the compaction key, if that key exists.
		version, _, compacted, err := etcd3.Compact(ctx, s.other, 0, revision)
		if err == nil && compacted != revision {
			_, _, _, err = etcd3.Compact(ctx, s.other, version, revision)
		}
		if err == nil {
			err = workload.Until(ctx, harness.WaitTimeout, func(context.Context) error {
				if s.CompactRevision() != revision {
					return errors.New("the store has not noticed the compaction")
				}
				return nil
			})
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

// keys lists the keys of all pods.
func (s *podStore) keys(ctx context.Context) (keys []string, err error) {
	resp, err := s.other.Get(ctx, "/pods/", clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return nil, err
	}
	for _, kv := range resp.Kvs {
		keys = append(keys, string(kv.Key))
	}
	return keys, nil
}

// UnderlyingStorage implements storagetesting.InterfaceWithPrefixTransformer.
func (s *podStore) UnderlyingStorage() storage.Interface { return s.Interface }

// UpdatePrefixTransformer implements storagetesting.InterfaceWithPrefixTransformer.
func (s *podStore) UpdatePrefixTransformer(modify storagetesting.PrefixTransformerModifier) (undo func()) {
	return s.transformer.swap(modify(storagetesting.NewPrefixTransformer([]byte(storedPrefix), false)))
}

// UpdateTransformer implements storagetesting.InterfaceWithTransformerOverride.
func (s *podStore) UpdateTransformer(modify storagetesting.TransformerModifier) (undo func()) {
	return s.transformer.swap(modify(*s.transformer.current.Load()))
}

// otherPrefix returns a transformer that takes every stored value for corrupt.
func otherPrefix() value.Transformer {
	return etcd3.WithCorruptObjErrorHandlingTransformer(storagetesting.NewPrefixTransformer([]byte("other!"), false))
}

// corruption returns Kubernetes' error for a corrupt value. Its type is not exported.
func (s *podStore) corruption() error {
	_, _, err := otherPrefix().TransformFromStorage(context.Background(), []byte(storedPrefix), value.DefaultContext("key"))
	return err
}

// setCorrupt makes all stored values unreadable, or readable again.
func (s *podStore) setCorrupt(corrupt bool) {
	if corrupt {
		s.transformer.swap(otherPrefix())
	} else {
		s.transformer.swap(s.prefix)
	}
}

// swappedTransformer is a transformer that a test can replace while the store uses it.
type swappedTransformer struct {
	current atomic.Pointer[value.Transformer]
}

func (s *swappedTransformer) swap(next value.Transformer) (undo func()) {
	previous := s.current.Swap(&next)
	return func() { s.current.Store(previous) }
}

func (s *swappedTransformer) TransformFromStorage(ctx context.Context, data []byte, c value.Context) ([]byte, bool, error) {
	return (*s.current.Load()).TransformFromStorage(ctx, data, c)
}

func (s *swappedTransformer) TransformToStorage(ctx context.Context, data []byte, c value.Context) ([]byte, error) {
	return (*s.current.Load()).TransformToStorage(ctx, data, c)
}
