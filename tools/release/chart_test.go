package main

import (
	"bytes"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	appsv1 "k8s.io/api/apps/v1"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	policyv1 "k8s.io/api/policy/v1"
	"k8s.io/apimachinery/pkg/api/validation"
	"sigs.k8s.io/yaml"
)

// example is a set of values, with text that the rendered objects must and must not have.
type example struct {
	name, values string
	has, lacks   []string
}

var examples = []example{
	{name: "defaults", values: `{}`, has: []string{"image: shardd:1.2.3"}, lacks: []string{"--tls-cert", "--etcd", "--backup", "projected:",
		"imagePullPolicy", "kind: ServiceAccount", "PodMonitor", "NetworkPolicy", "partition", "--upgrade-settle", "helm.sh/hook"}},
	{name: "pods", values: podValues},
	{name: "empty", values: `{podAnnotations: , podLabels: , affinity: , tmpVolume: , tls: , backup: {s3: }, settings: {cache: }, livenessProbe: }`,
		lacks: []string{"emptyDir:", "--cache", "livenessProbe"}},
	{name: "empty means none", values: `{etcd: {enabled: true, keyspace: }, networkPolicy: {enabled: true, clients: }, podSecurityContext: }`,
		lacks: []string{"--etcd-keyspace", "podSelector: {}", "runAsUser"}},
	{name: "monitored", values: monitoredValues},
	{name: "one node", values: `{replicas: 1, spread: {machines: preferred}, etcd: {enabled: true}}`,
		has: []string{"preferredDuring", `"keyspace","create","default"`}, lacks: []string{"requiredDuring"}},
	{name: "brakes", values: `{replicas: 5, upgrade: {canary: true, hold: true}}`, has: []string{"partition: 4", "--upgrade-settle="}},
	{name: "issuer", values: `
tls: {issuer: ca, clusterID: 0123456789abcdef0123456789abcdef, hosts: [db.example.com]}
podMonitor: {enabled: true, tlsSecret: scraper}`,
		has: []string{`"shardd://0123456789abcdef0123456789abcdef/pod/${POD_NAME}"`, `/principal/admin"`, `.svc,db.example.com"`,
			`fs-group: "65532"`, `{name: "scraper", key: ca.crt}`}, lacks: []string{"projected:"}},
	{name: "external issuer", values: externalIssuerValues,
		has: []string{"--tls-ca=/etc/shardd-ca/ca.crt", `ca: {configMap: {name: "trusted", key: ca.crt}}`}, lacks: []string{"shardd-tls/ca.crt"}},
	{name: "encrypted", values: `{storage: {keySecret: disk}}`, has: []string{"--store-key-file=", `name: "disk"`}},
	{name: "encrypted, with clear backups", values: `{storage: {keySecret: disk}, backup: {claim: shared}, settings: {backup-key-file: none}}`,
		has: []string{"--store-key-file=", "--backup-key-file=none"}},
	{name: "folder", values: `
tls: {secret: nodes, adminSecret: admin}
etcd: {enabled: true, keyspace: prod, advertise: "$(POD_NAME).example.com:12379"}
backup: {url: nightly, claim: shared, keySecret: keys, cron: "30 2 * * *", incremental: true, continuous: true, keep: 14, keepFor: 30d}`,
		has: []string{"--tls-cert=", "--etcd-keyspace=prod", "--etcd-advertise=$(POD_NAME).example.com:12379", `"keyspace","create","prod"`,
			"--backup-dir=", "--backup-key-file=", `"nightly","--cron=30 2 * * *","--keep=14","--keep-for=30d","--incremental=true","--continuous=true"`}},
	{name: "S3", values: `
etcd: {enabled: true, keyspace: ""}
backup:
  url: s3://bucket/prod
  s3: {endpoint: "https://s3.example.com", region: north, credentialsSecret: s3, caSecret: s3-ca}`,
		has: []string{"--backup-s3-endpoint=https://s3.example.com", "--backup-s3-region=north", "--backup-s3-credentials-file=", "--backup-s3-ca=",
			`"--incremental=false","--continuous=false"`},
		lacks: []string{"--etcd-keyspace", `"keyspace"`, "--backup-dir", "--keep"}},
	{name: "restore with a role", values: `
serviceAccountName: writer
settings: {backup-s3-auth: web-identity}
etcd: {enabled: true, createKeyspace: false}
backup: {keySecret: keys, s3: {endpoint: "https://s3.example.com"}}`,
		has: []string{`serviceAccountName: "writer"`, "--backup-key-file="}, lacks: []string{`"keyspace"`, `"schedule"`}},
	{name: "large", values: `
fullnameOverride: db
replicas: 9
image: {repository: registry.example.com/shardd, tag: next, pullSecrets: [registry]}
storage: {size: 1Ti, className: fast}
resources: {requests: {memory: 32Gi}, limits: {memory: 32Gi, cpu: 8}}
spread: {zones: required, zoneLabel: true}
nodeSelector: {disk: ssd}
tolerations: [{key: dedicated, operator: Exists}]
podAnnotations: {prometheus.io/scrape: "true"}
service: {type: LoadBalancer, annotations: {example.com/internal: "yes"}}
settings: {http-data: off, pprof: true, cache: 1GiB, split-load-requests: 1000000, trace-sample-ratio: 0.5}`,
		has: []string{"name: db-client", "replicas: 9", "image: registry.example.com/shardd:next", `name: "registry"`, `storage: "1Ti"`,
			`storageClassName: "fast"`, "cpu: 8", "DoNotSchedule", "--labels=zone=", "disk: ssd", "key: dedicated", "prometheus.io/scrape",
			"type: LoadBalancer", "example.com/internal", "--http-data=off", "--split-load-requests=1000000"}},
}

var (
	firstInstall = helmRelease{Name: "shardd", Namespace: "default", Revision: 1, IsInstall: true}
	thisCheckout = &release{src: "../..", version: "1.2.3"}
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// withDefaults merges values into those of the chart, as Helm does. If they have no certificates, it turns TLS off.
func withDefaults(t *testing.T, text string) values {
	t.Helper()
	all, err := readValues("chart")
	check(t, err)
	var given values
	check(t, yaml.UnmarshalStrict([]byte(text), &given))
	var merge func(into, from values)
	merge = func(into, from values) {
		for name, v := range from {
			if v == nil {
				delete(into, name)
			} else if inner, ok := into[name].(values); ok {
				merge(inner, v.(values))
			} else {
				into[name] = v
			}
		}
	}
	merge(all, given)
	if !hasCertificates(text) {
		merge(all, values{"settings": values{"tls-mode": "off"}})
	}
	return all
}

func hasCertificates(text string) bool {
	return strings.Contains(text, "issuer: ca") || strings.Contains(text, "secret: nodes")
}

// objects are what one installation consists of.
type objects struct {
	text     string
	set      appsv1.StatefulSet
	budget   policyv1.PodDisruptionBudget
	job      batchv1.Job
	account  corev1.ServiceAccount
	policy   networkingv1.NetworkPolicy
	monitor  podMonitor
	services map[string]corev1.Service
}

func install(t *testing.T, as helmRelease, v values) objects {
	t.Helper()
	docs, err := thisCheckout.render(as, v)
	check(t, err)
	return decode(t, slices.Collect(maps.Values(docs)))
}

// decode reads objects as strictly as the API server does.
func decode(t *testing.T, docs []string) objects {
	t.Helper()
	o := objects{text: strings.Join(docs, "\n"), services: map[string]corev1.Service{}}
	for _, doc := range docs {
		var kind struct{ APIVersion, Kind string }
		check(t, yaml.Unmarshal([]byte(doc), &kind))
		var service corev1.Service
		into := map[string]any{"v1 Service": &service, "apps/v1 StatefulSet": &o.set, "policy/v1 PodDisruptionBudget": &o.budget,
			"batch/v1 Job": &o.job, "v1 ServiceAccount": &o.account, "networking.k8s.io/v1 NetworkPolicy": &o.policy,
			"monitoring.coreos.com/v1 PodMonitor": &o.monitor}[kind.APIVersion+" "+kind.Kind]
		if into == nil {
			t.Fatalf("unexpected %q of %q", kind.Kind, kind.APIVersion)
		}
		if err := yaml.UnmarshalStrict([]byte(doc), into); err != nil {
			t.Fatalf("%s: %v", kind.Kind, err)
		}
		if service.Name != "" {
			o.services[service.Name] = service
		}
	}
	return o
}

// checkNames looks at the names by which the objects refer to each other.
func (o objects) checkNames(t *testing.T) {
	t.Helper()
	pod := o.set.Spec.Template
	node := pod.Spec.Containers[0]
	selectors := map[string]map[string]string{
		"the set": o.set.Spec.Selector.MatchLabels, "the budget": o.budget.Spec.Selector.MatchLabels,
		"the spread over zones": pod.Spec.TopologySpreadConstraints[0].LabelSelector.MatchLabels,
	}
	for _, term := range pod.Spec.Affinity.PodAntiAffinity.RequiredDuringSchedulingIgnoredDuringExecution {
		selectors["the anti-affinity"] = term.LabelSelector.MatchLabels
	}
	for _, term := range pod.Spec.Affinity.PodAntiAffinity.PreferredDuringSchedulingIgnoredDuringExecution {
		selectors["the anti-affinity"] = term.PodAffinityTerm.LabelSelector.MatchLabels
	}
	flags := map[string]string{"grpc": "--listen", "http": "--http", "etcd": "--etcd-listen"}
	for name, s := range o.services {
		selectors["service "+name] = s.Spec.Selector
		for _, p := range s.Spec.Ports {
			if !slices.Contains(node.Ports, corev1.ContainerPort{Name: p.Name, ContainerPort: p.Port}) ||
				!slices.Contains(node.Args, fmt.Sprintf("%s=0.0.0.0:%d", flags[p.Name], p.Port)) {
				t.Errorf("service %s has the port %s, at which the node does not listen", name, p.Name)
			}
		}
		if slices.ContainsFunc(s.Spec.Ports, func(p corev1.ServicePort) bool { return p.Name == "etcd" }) != strings.Contains(o.text, flags["etcd"]) {
			t.Errorf("service %s and the node disagree about the etcd port", name)
		}
	}
	if o.policy.Name != "" {
		selectors["the network policy"] = o.policy.Spec.PodSelector.MatchLabels
	}
	if o.monitor.Kind != "" {
		selectors["the monitor"] = o.monitor.Spec.Selector.MatchLabels
	}
	for what, selector := range selectors {
		if len(selector) != 1 || !selects(selector, pod.Labels) || selects(selector, o.job.Spec.Template.Labels) {
			t.Errorf("%s selects %v, which are not the nodes", what, selector)
		}
	}
	if s := o.services[o.set.Spec.ServiceName]; s.Spec.ClusterIP != "None" || !s.Spec.PublishNotReadyAddresses {
		t.Errorf("service %q does not name nodes that start", o.set.Spec.ServiceName)
	}
	if node.ReadinessProbe.HTTPGet.Path != "/readyz" || node.VolumeMounts[0].Name != o.set.Spec.VolumeClaimTemplates[0].Name {
		t.Error("the probe or the volume is another one")
	}
	if share := pod.Spec.ShareProcessNamespace; share == nil || !*share {
		t.Error("the node runs as process 1, which a crash ends with exit code 2")
	}
	job := o.job.Spec.Template.Spec
	first := slices.Concat(job.InitContainers, job.Containers)[0]
	if first.Args[0] != "init" || strings.Count(strings.Join(first.Args, " "), ":7400") != min(3, int(*o.set.Spec.Replicas)) {
		t.Errorf("the job does not begin by making a cluster of the first three nodes: %q", first.Args)
	}
}

func TestTheChartIsWhatKubernetesReads(t *testing.T) {
	for _, e := range examples {
		t.Run(e.name, func(t *testing.T) {
			o := install(t, firstInstall, withDefaults(t, e.values))
			o.checkNames(t)
			for _, text := range slices.Concat(e.has, e.lacks) {
				if want := slices.Contains(e.has, text); strings.Contains(o.text, text) != want {
					t.Errorf("the objects contain %s: got %v, want %v", text, !want, want)
				}
			}
		})
	}
}

func TestAnUpgradeHasANewJobThatCreatesNoKeyspace(t *testing.T) {
	v := withDefaults(t, `{etcd: {enabled: true}, backup: {url: prod, claim: shared}}`)
	before, after := install(t, firstInstall, v), install(t, helmRelease{Name: "shardd", Revision: 2}, v)
	if after.job.Name == before.job.Name {
		t.Errorf("both jobs are called %s, but a job cannot be changed", after.job.Name)
	}
	if c := after.job.Spec.Template.Spec.Containers; len(c) != 1 || c[0].Args[0] != "backup" {
		t.Errorf("after init, the job runs %v, want only the command that sets the schedule", c)
	}
	v["replicas"] = 5
	scaled := install(t, helmRelease{Name: "shardd", Revision: 3}, v)
	if !reflect.DeepEqual(scaled.set.Spec.Template, before.set.Spec.Template) {
		t.Error("adding nodes changes the pod template, which restarts all nodes")
	}
}

// copyOfCheckout returns a release with its own copy of the files that have the version.
func copyOfCheckout(t *testing.T) *release {
	t.Helper()
	r := &release{version: thisCheckout.version, src: t.TempDir(), out: t.TempDir(), manual: t.TempDir()}
	check(t, os.CopyFS(r.file(""), os.DirFS(".")))
	check(t, os.WriteFile(filepath.Join(r.src, "LICENSE"), nil, 0o644))
	check(t, r.writeVersion())
	return r
}

func TestTheVersionReachesAllShippedFiles(t *testing.T) {
	r := copyOfCheckout(t)
	files := os.DirFS(r.file(""))
	check(t, fs.WalkDir(files, ".", func(name string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() || strings.HasSuffix(name, ".go") {
			return err
		}
		text, err := fs.ReadFile(files, name)
		if bytes.Contains(text, []byte(noVersion)) {
			t.Errorf("%s still has the version %s: add the file to writeVersion", name, noVersion)
		}
		return err
	}))
}

// Hazard: Kubernetes rejects a new selector or claim, and new names would start a second, empty cluster beside the user's.
func TestTheManifestsCanReplaceThoseOfEarlierReleases(t *testing.T) {
	r := copyOfCheckout(t)
	check(t, r.manifests())
	text, err := os.ReadFile(filepath.Join(r.out, "shardd-1.2.3-kubernetes.yaml"))
	check(t, err)
	o := decode(t, strings.Split(string(text), "\n---\n")[1:])
	o.checkNames(t)

	var released appsv1.StatefulSetSpec
	check(t, yaml.UnmarshalStrict([]byte(`
serviceName: shardd
podManagementPolicy: Parallel
selector: {matchLabels: {app.kubernetes.io/name: shardd}}
volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 20Gi}}}`), &released))
	immutable := o.set.Spec
	immutable.Replicas, immutable.Template, immutable.MinReadySeconds = nil, corev1.PodTemplateSpec{}, 0
	if !reflect.DeepEqual(immutable, released) {
		t.Errorf("the immutable fields of the set are\n%+v, want\n%+v", immutable, released)
	}
	names := append([]string{o.set.Name, o.budget.Name, o.job.Name}, slices.Sorted(maps.Keys(o.services))...)
	if want := []string{"shardd", "shardd", "shardd-init", "shardd", "shardd-client"}; !slices.Equal(names, want) {
		t.Errorf("the objects are called %q, want %q", names, want)
	}
}

// Hazard: with --reuse-values, Helm takes the defaults of the installed chart instead of ours.
func TestValuesThatLackTheDefaultsAreRefused(t *testing.T) {
	_, err := thisCheckout.render(firstInstall, values{"replicas": 3})
	if err == nil || !strings.Contains(err.Error(), "--reset-then-reuse-values") {
		t.Errorf("got %v, want a refusal", err)
	}
}

// eachLeftEmpty returns a YAML document for each value at any depth, in which that value is empty.
func eachLeftEmpty(v values) (texts []string) {
	for name, value := range v {
		texts = append(texts, "{"+name+": }")
		inner, _ := value.(values)
		for _, text := range eachLeftEmpty(inner) {
			texts = append(texts, "{"+name+": "+text+"}")
		}
	}
	return texts
}

func TestEveryValueMayBeEmpty(t *testing.T) {
	defaults := withDefaults(t, `{}`)
	removes := regexp.MustCompile(`^{(resources|\w+Context|(startup|liveness)Probe|readinessProbe: {|(etcd|networkPolicy): })|[kK]eyspace|{clients`)
	for _, text := range eachLeftEmpty(defaults) {
		v := withDefaults(t, text)
		if o := install(t, firstInstall, v); strings.Contains(o.text, "<no value>") {
			t.Errorf("%s leaves a hole in\n%s", text, o.text)
		}
		if isDefault := reflect.DeepEqual(v, defaults); isDefault == removes.MatchString(text) {
			t.Errorf("%s gives the defaults: %t", text, isDefault)
		}
	}
}

func TestBadValuesAreRejectedWithTheRemedy(t *testing.T) {
	const s3 = `endpoint: "https://s3.example.com"`
	for text, want := range map[string]string{
		`fullnameOverride: db.prod`:                        "set fullnameOverride",
		`image: {pullPolicy: always}`:                      "give Always",
		`podLabels: {app.kubernetes.io/name: db}`:          "set fullnameOverride instead",
		`serviceAccount: {annotations: {role: a}}`:         "set serviceAccount.create",
		`livenessProbe: {httpGet: {path: /readyz}}`:        "use /livez",
		`extraVolumes: [{name: data}]`:                     "choose another name",
		`extraVolumeMounts: [{name: a, mountPath: /tmp/}]`: "tmpVolume",
		`podMonitor: {enabled: true, tlsSecret: client}`:   "set both",
		`replicas: 0`:               "at least 1",
		`spread: {zones: always}`:   `spread.zones is "always"`,
		`tls: {secret: nodes}`:      "needed together",
		`tls: {adminSecret: admin}`: "needed together",
		`tls: {issuer: ca}`:         "openssl rand",
		`tls: {issuer: ca, secret: nodes, adminSecret: admin}`: "clear those",
		`tls: {hosts: [db]}`:                                                                            "set tls.issuer",
		`tls: {caBundle: trusted}`:                                                                      "set tls.issuer",
		`tls: {` + issuer + `, issuerKind: StepIssuer}`:                                                 "set tls.issuerGroup",
		`tls: {` + issuer + `, hosts: ["db.example.com:2379"]}`:                                         "without a scheme, a port",
		`tls: {` + issuer + `, hosts: ["10.0.0.1:2379"]}`:                                               "without a scheme, a port",
		`tls: {` + issuer + `, hosts: ["[::1]"]}`:                                                       "brackets",
		`tls: {` + issuer + `, attributes: {uri-sans: "a://b"}}`:                                        "remove it from tls.attributes",
		`tls: {` + issuer + `, attributes: {csi.cert-manager.io/duration: 1h}}`:                         "without its prefix",
		`etcd: {keyspace: prod}`:                                                                        "set etcd.enabled",
		`etcd: {enabled: true, keyspace: Prod}`:                                                         "lower-case",
		`etcd: {enabled: true, advertise: "https://db:2379"}`:                                           "without a scheme",
		`backup: {claim: shared, incremental: true}`:                                                    "backup.incremental has no effect",
		`backup: {url: prod}`:                                                                           "set backup.claim",
		`backup: {url: /mnt/prod, claim: shared}`:                                                       "backup.url must be",
		`backup: {url: "s3://id:key@bucket/prod"}`:                                                      "without credentials",
		`backup: {url: "s3://bucket/prod", claim: shared}`:                                              "set backup.s3.endpoint",
		`backup: {url: prod, claim: shared, cron: daily}`:                                               "five fields",
		`backup: {url: prod, claim: shared, keep: -1}`:                                                  "not be negative",
		`backup: {url: prod, claim: shared, keepFor: 1 week}`:                                           "such as 12h",
		`{storage: {keySecret: disk}, backup: {claim: shared}}`:                                         "settings.backup-key-file=none",
		`backup: {keySecret: keys}`:                                                                     "without a place for backups",
		`backup: {s3: {credentialsSecret: s3}}`:                                                         "without backup.s3.endpoint",
		`backup: {s3: {endpoint: s3.example.com}}`:                                                      "must have the form",
		`backup: {s3: {` + s3 + `}}`:                                                                    "one source of credentials",
		`settings: {data-dir: /other}`:                                                                  "settings.data-dir contradicts the flag --data-dir",
		`{settings: {labels: rack=1}, spread: {zoneLabel: true}}`:                                       "settings.labels contradicts",
		`settings: {labels: {rack: a}}`:                                                                 "settings.labels must be one value",
		`{podMonitor: {enabled: true}, networkPolicy: {enabled: true}}`:                                 "networkPolicy.httpClients",
		`{settings: {backup-s3-auth: web-identity}, backup: {s3: {credentialsSecret: s3, ` + s3 + `}}}`: "one source of credentials",
	} {
		if _, err := thisCheckout.render(firstInstall, withDefaults(t, text)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want an error with %q", text, err, want)
		}
	}
}

func TestTheChartNeedsCertificatesOrConsent(t *testing.T) {
	const secrets = `tls: {secret: nodes, adminSecret: admin}`
	for _, c := range []struct {
		values string
		mode   any
		want   string
	}{
		{`{}`, nil, "--set settings.tls-mode=off"},
		{`{}`, "auto", "--set settings.tls-mode=off"},
		{`{}`, false, ""}, // how YAML reads the word off
		{`extraEnvFrom: [{configMapRef: {name: paths}}]`, "require", ""},
		{secrets, "accept", ""},
		{secrets, "off", "would ignore their certificates"},
		{secrets, false, "would ignore their certificates"},
	} {
		v := withDefaults(t, c.values)
		v["settings"] = values{"tls-mode": c.mode}
		_, err := thisCheckout.render(firstInstall, v)
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s with tls-mode %v: got %v, want %q", c.values, c.mode, err, c.want)
		}
	}
}

func TestKubernetesRejectsTheManifestsUntilTheUserAcceptsThatTheyHaveNoTLS(t *testing.T) {
	r := copyOfCheckout(t)
	check(t, r.manifests())
	shipped, err := os.ReadFile(filepath.Join(r.out, "shardd-1.2.3-kubernetes.yaml"))
	check(t, err)
	pattern := regexp.MustCompile(`sed -i '/(.*)/d'`).FindSubmatch(shipped)[1]
	accepted := regexp.MustCompile(`(?m)`+string(pattern)+`.*\n`).ReplaceAll(shipped, nil)
	for text, valid := range map[string]bool{string(shipped): false, string(accepted): true} {
		o := decode(t, strings.Split(text, "\n---\n")[1:])
		for _, annotations := range []map[string]string{o.set.Annotations, o.job.Annotations} {
			errs := validation.ValidateAnnotations(annotations, nil)
			if (len(errs) == 0) != valid || !valid && !strings.Contains(errs[0].Error(), "To accept that, delete this line") {
				t.Errorf("%v: got %v, want valid = %t", annotations, errs, valid)
			}
		}
	}
}

// The other tests rely on render, so this one compares it with Helm, on the chart as a release packs it.
func TestHelmRendersTheSameObjects(t *testing.T) {
	if _, err := exec.LookPath("helm"); err != nil {
		t.Skip("helm is not on PATH")
	}
	r := copyOfCheckout(t)
	check(t, r.helmChart())
	chart := filepath.Join(r.out, "shardd-1.2.3-chart.tgz")
	helm := func(values string, args ...string) (string, error) {
		if !hasCertificates(values) {
			args = append(args, "--set=settings.tls-mode=off")
		}
		cmd := exec.Command("helm", append(args, chart, "--values=-")...)
		cmd.Stdin, cmd.Env = strings.NewReader(values), []string{"HOME=" + r.manual} // without the user's clusters and plugins
		out, err := cmd.CombinedOutput()
		return string(out), err
	}
	for _, e := range examples {
		if out, err := helm(e.values, "lint", "--strict"); err != nil {
			t.Errorf("%s: %v: %s", e.name, err, out)
		}
		out, err := helm(e.values, "template", firstInstall.Name)
		got := map[string]string{}
		for _, doc := range strings.Split(out, "---\n# Source: shardd/templates/")[1:] {
			name, text, _ := strings.Cut(doc, "\n")
			got[name] = strings.TrimSpace(text)
		}
		want, rerr := r.render(firstInstall, withDefaults(t, e.values))
		check(t, rerr)
		if err != nil || !maps.Equal(got, want) {
			t.Errorf("%s: Helm ends with %v, and prints\n%s\nwant\n%s", e.name, err, out, want)
		}
	}
	for text, want := range map[string]string{`replica: 5`: "replica", `tls: {enabled: true}`: "enabled", `etcd: {enabled: "false"}`: "boolean"} {
		if out, err := helm(text, "template", firstInstall.Name); err == nil || !strings.Contains(out, "schema") || !strings.Contains(out, want) {
			t.Errorf("%s: the schema does not reject it: %v: %s", text, err, out)
		}
	}
}
