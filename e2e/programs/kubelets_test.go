package programs

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"
)

// The nodes of the control plane are simulated. These functions do what kubelets would, but start no containers.

const (
	kubeNodes = 10
	podsPath  = "/api/v1/namespaces/shop/pods"
)

type (
	pod struct {
		Metadata struct{ Name, UID, DeletionTimestamp string }
		Spec     struct {
			NodeName, RestartPolicy    string
			InitContainers, Containers []container
			Volumes                    []volume
		}
		Status struct{ Phase string }
	}
	podList struct{ Items []pod }
)

func nodeName(i int) string { return fmt.Sprint("node-", i) }

func nodeManifest(i int) string {
	return fmt.Sprintf(`{"apiVersion": "v1", "kind": "Node", "metadata": {"name": %q}}`, nodeName(i))
}

const readyNode = `{"status": {"capacity": {"cpu": "8", "memory": "32Gi", "pods": "110"}, "conditions": [{"type": "Ready", "status": "True"}]}}`

const runningPod = `{"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}`

func patchStatus(ctx context.Context, s *apiServer, path, patch string) error {
	_, err := s.request(ctx, http.MethodPatch, path+"/status", "application/strategic-merge-patch+json", patch)
	return err
}

// registerNodes reports each node as ready once. From then on, only its Lease keeps it ready.
func registerNodes(ctx context.Context, s *apiServer) (err error) {
	for i := range kubeNodes {
		path := "/api/v1/nodes/" + nodeName(i)
		err = errors.Join(err, s.put(ctx, path, nodeManifest(i)), patchStatus(ctx, s, path, readyNode))
	}
	return err
}

func renewNodeLeases(ctx context.Context, s *apiServer) (err error) {
	for i := range kubeNodes {
		err = errors.Join(err, s.put(ctx, "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/"+nodeName(i),
			fmt.Sprintf(`{"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": %[1]q},
				"spec": {"holderIdentity": %[1]q, "leaseDurationSeconds": 40, "renewTime": %[2]q}}`,
				nodeName(i), time.Now().UTC().Format("2006-01-02T15:04:05.000000Z"))))
	}
	return err
}

// syncPods reports the pods that the scheduler has bound as running, and removes those that are being deleted.
func syncPods(ctx context.Context, s *apiServer) error {
	pods, err := fetch[podList](ctx, s, podsPath)
	for _, p := range pods.Items {
		path := podsPath + "/" + p.Metadata.Name
		switch {
		case p.Metadata.DeletionTimestamp != "":
			_, failed := s.request(ctx, http.MethodDelete, path+"?gracePeriodSeconds=0", "", "")
			err = errors.Join(err, failed)
		case p.Spec.NodeName != "" && p.Status.Phase == "Pending":
			err = errors.Join(err, patchStatus(ctx, s, path, runningPod))
		}
	}
	return err
}
