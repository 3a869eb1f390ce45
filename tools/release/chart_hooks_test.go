package main

import (
	"strings"
	"testing"

	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	"sigs.k8s.io/yaml"
)

// upgradeOf returns an upgrade of a release that has so many pods.
func upgradeOf(pods int) helmRelease {
	return helmRelease{Name: "shardd", Namespace: "default", Revision: 2, set: values{"spec": values{"replicas": pods}}}
}

// hooks returns the Job that removes nodes, and the names of the claims that Helm deletes.
func hooks(t *testing.T, as helmRelease, text string) (job batchv1.Job, claims []string) {
	t.Helper()
	objects, err := thisCheckout.render(as, withDefaults(t, text))
	check(t, err)
	docs := strings.Split(objects["shrink.yaml"], "\n---\n")
	check(t, yaml.UnmarshalStrict([]byte(docs[0]), &job))
	for _, doc := range docs[1:] {
		var claim corev1.PersistentVolumeClaim
		check(t, yaml.UnmarshalStrict([]byte(doc), &claim))
		wantYAML(t, claim.Annotations["helm.sh/hook"], `post-upgrade`)
		claims = append(claims, claim.Name)
	}
	return job, claims
}

func TestOnlyAnUpgradeThatLowersReplicasRemovesNodesAndVolumes(t *testing.T) {
	job, claims := hooks(t, upgradeOf(5), `{replicas: 3}`)
	wantYAML(t, job.Annotations["helm.sh/hook"], `pre-upgrade`)
	wantYAML(t, job.Spec.Template.Spec.Containers[0].Args[:4], `[nodes, shrink, shardd, "3"]`)
	wantYAML(t, job.Spec.Template.Labels, `{app.kubernetes.io/name: shardd-init}`)
	wantYAML(t, claims, `[data-shardd-3, data-shardd-4]`)

	for _, pods := range []int{0, 2, 3} {
		job, claims = hooks(t, upgradeOf(pods), `{replicas: 3}`)
		wantYAML(t, job.Name, `""`)
		wantYAML(t, claims, `null`)
	}
}

func TestReplicasCannotBeLoweredWhereNoHookWouldRun(t *testing.T) {
	takeover := upgradeOf(5)
	takeover.IsInstall = true
	_, err := thisCheckout.render(takeover, withDefaults(t, `{}`))
	if err == nil || !strings.Contains(err.Error(), "keep replicas at 5") {
		t.Errorf("got %v, want a refusal", err)
	}
}
