package deploy

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// object is the subset of the Kubernetes objects that the test uses.
type object struct {
	Data map[string]string
	Spec struct {
		podSpec
		ClusterIP, PodManagementPolicy, ServiceName string
		PublishNotReadyAddresses                    bool
		MaxUnavailable, Replicas                    int
		Selector                                    struct{ MatchLabels map[string]string }
		Template                                    struct {
			Metadata struct{ Labels, Annotations map[string]string }
			Spec     podSpec
		}
		JobTemplate struct {
			Spec struct{ Template struct{ Spec podSpec } }
		}
		VolumeClaimTemplates []struct{ Metadata named }
	}
}

type named struct{ Name string }

type podSpec struct {
	TerminationGracePeriodSeconds         int
	PriorityClassName, ServiceAccountName string
	SecurityContext                       struct{ RunAsUser, FSGroup int }
	Containers                            []struct {
		Args                          []string
		Env                           []variable
		ReadinessProbe, LivenessProbe probe
		VolumeMounts                  []struct{ Name, MountPath, SubPathExpr string }
	}
	Volumes []struct {
		Name      string
		Projected struct{ Sources []map[string]projection } // by kind
	}
}

type variable struct {
	Name, Value string
	ValueFrom   struct{ ConfigMapKeyRef *struct{ Name, Key string } }
}

// projection is a Secret or a ConfigMap in a volume. Without Items, each key becomes a file of its name.
type projection struct {
	Name  string
	Items []struct{ Key, Path string }
}

type probe struct {
	HTTPGet struct {
		Scheme, Path string
		Port         int
	}
}

func (p podSpec) mountPath(t *testing.T, volume string) string {
	for _, m := range p.Containers[0].VolumeMounts {
		if m.Name == volume {
			return m.MountPath
		}
	}
	t.Fatalf("volume %s is not mounted", volume)
	return ""
}

// kubernetes is a real API server. It has no kubelet, so the test runs the commands of its pods as local processes.
// That needs no root. TestPods has what only real pods can show.
type kubernetes struct {
	terminal
	hosts   *hosts
	servers databases
	nodes   []string // the DNS names of the nodes' pods
}

func startKubernetes(t *testing.T) *kubernetes {
	skip.IfMissing(t, needPrograms("deploy", "helm", "kubectl", "kube-apiserver", "etcd"))
	k := &kubernetes{hosts: newHosts(t), servers: startDatabases(t)}
	k.terminal = startAPIServer(t, k.hosts.ip("api"), "192.0.2.1") // it refuses to advertise a loopback address
	k.shell("kubectl create serviceaccount default")               // the work of a controller
	return k
}

func (k *kubernetes) get(kind, name string) (o object) {
	must(k.t, json.Unmarshal([]byte(k.shell("kubectl get -o json "+kind+" "+name)), &o))
	return o
}

// files returns the content of a projected volume, by path. Other volumes are empty.
func (k *kubernetes) files(pod podSpec, volume string) map[string]string {
	files := map[string]string{}
	for _, v := range pod.Volumes {
		if v.Name != volume {
			continue
		}
		for _, source := range v.Projected.Sources {
			for kind, p := range source {
				maps.Copy(files, k.project(kind, p))
			}
		}
	}
	return files
}

func (k *kubernetes) project(kind string, p projection) map[string]string {
	data := k.get(kind, p.Name).Data
	if kind == "secret" {
		for key, text := range data {
			decoded, err := base64.StdEncoding.DecodeString(text)
			must(k.t, err)
			data[key] = string(decoded)
		}
	}
	if len(p.Items) == 0 {
		return data
	}

	selected := map[string]string{}
	for _, item := range p.Items {
		selected[item.Path] = data[item.Key]
	}
	return selected
}

// prepare does the work of a kubelet: it writes what a pod's container sees of its Secrets and ConfigMaps to the
// directory of host, and returns its command line and variables.
func (k *kubernetes) prepare(host string, pod podSpec) (args, env []string) {
	name, _, _ := strings.Cut(host, ".")
	for _, mount := range pod.Containers[0].VolumeMounts {
		subPath := strings.ReplaceAll(mount.SubPathExpr, "$(POD_NAME)", name)
		for file, text := range k.files(pod, mount.Name) {
			if subPath == "" || subPath == file {
				path := filepath.Join(k.dir, host, mount.MountPath, strings.TrimPrefix(file, subPath))
				must(k.t, os.RemoveAll(path))
				writeFile(k.t, path, k.servers.Replace(text))
			}
		}
	}

	localize := func(word string) string {
		return k.hosts.localize(host, k.dir, k.nodes, []string{strings.ReplaceAll(word, "$(POD_NAME)", name)})[0]
	}
	for _, arg := range pod.Containers[0].Args {
		args = append(args, localize(arg))
	}
	// Kubernetes adds these for a Service named concordat.
	env = []string{"CONCORDAT_PORT=tcp://10.0.0.1:7001", "CONCORDAT_SERVICE_HOST=10.0.0.1", "CONCORDAT_SERVICE_PORT_GRPC=7001"}
	for _, e := range pod.Containers[0].Env {
		if from := e.ValueFrom.ConfigMapKeyRef; from != nil {
			e.Value = k.get("configmap", from.Name).Data[from.Key]
		}
		env = append(env, e.Name+"="+localize(e.Value))
	}
	return args, env
}

// complete runs a pod to its end, and returns its log.
func (k *kubernetes) complete(host string, pod podSpec, stdin string) string {
	args, env := k.prepare(host, pod)
	return shell(k.t, k.dir, "concordat "+strings.Join(args, " ")+" <"+stdin, env...)
}

// awaitProbe waits until the body and status of a probe contain want. A kubelet does not verify the certificate either.
func (k *kubernetes) awaitProbe(host string, p probe, want string) {
	url := fmt.Sprintf("%s://%s:%d%s", p.HTTPGet.Scheme, k.hosts.ip(host), p.HTTPGet.Port, p.HTTPGet.Path)
	eventually.True(k.t, url+" returns "+want, func() bool {
		out, _ := tryShell(k.t, k.dir, "curl -sk --noproxy '*' -w 'status %{http_code}' "+url)
		return strings.Contains(out, want)
	})
}

const upgrade = `helm upgrade concordat "$CHART" --values values.yaml `

// The commands of docs/operate/kubernetes.md install the chart, and its pods' commands form a cluster that commits.
func TestChart(t *testing.T) {
	t.Parallel()
	k := startKubernetes(t)
	k.shell(k.page("files"))
	k.servers.setUp(t, k.dir)
	k.shell(`helm lint --strict "$CHART" --values values.yaml`)
	k.shell(k.page("install"))

	set := k.get("statefulset", "concordat")
	k.checkAvailability(set)
	pod := set.Spec.Template.Spec
	for i := range set.Spec.Replicas {
		k.nodes = append(k.nodes, fmt.Sprintf("concordat-%d.%s.default.svc", i, set.Spec.ServiceName))
	}
	for _, host := range k.nodes {
		args, env := k.prepare(host, pod)
		run(t, host, args, env)
		k.awaitProbe(host, pod.Containers[0].LivenessProbe, "status 200")
		k.awaitProbe(host, pod.Containers[0].ReadinessProbe, "status 503")
	}

	k.complete("job", k.get("job", "concordat-bootstrap").Spec.Template.Spec, "/dev/null")
	k.shell("kubectl delete job concordat-bootstrap") // no controller marks it as complete
	k.servers.expectCommit(t, k.dir, k.hosts.ip(k.nodes[0]))
	for _, host := range k.nodes {
		k.awaitProbe(host, pod.Containers[0].ReadinessProbe, "status 200")
	}

	k.checkOwnKeys()
	k.checkBackup()
	k.checkCompanyValues()
	k.checkTLSSecrets()
	k.checkUpgrades(set)
	k.checkMaintenance()
}

// checkAvailability checks that pods have stable names and keep their data, and that evictions leave a majority.
func (k *kubernetes) checkAvailability(set object) {
	t := k.t
	pod := set.Spec.Template.Spec
	if s := k.get("service", set.Spec.ServiceName).Spec; s.ClusterIP != "None" || !s.PublishNotReadyAddresses || pod.TerminationGracePeriodSeconds < 15 {
		t.Errorf("%+v at %+v", set, s)
	}
	if !slices.Contains(pod.Containers[0].Args, "--data-dir="+pod.mountPath(t, set.Spec.VolumeClaimTemplates[0].Metadata.Name)+"/node") {
		t.Error("--data-dir is not on a persistent volume")
	}
	if set.Spec.PodManagementPolicy != "Parallel" {
		t.Error("podManagementPolicy must be Parallel, because one node alone never becomes ready")
	}
	if budget := k.get("pdb", "concordat").Spec; !maps.Equal(budget.Selector.MatchLabels, set.Spec.Template.Metadata.Labels) || budget.MaxUnavailable != 1 {
		t.Errorf("the PodDisruptionBudget must allow the eviction of one node: %+v", budget)
	}
}

// wantOneKey checks that the container of host sees exactly one private key.
func (k *kubernetes) wantOneKey(host string) {
	if keys := strings.Fields(k.shell("cd " + host + " && grep -rl 'PRIVATE KEY' etc run")); len(keys) != 1 {
		k.t.Errorf("%s sees the keys %v", host, keys)
	}
}

func (k *kubernetes) checkOwnKeys() {
	for _, host := range k.nodes {
		k.wantOneKey(host)
	}
}

func (k *kubernetes) checkBackup() {
	k.shell(k.page("jobs"))
	k.shell(upgrade + "&& mkdir -p backup/data")
	k.complete("backup", k.get("cronjob", "concordat-backup").Spec.JobTemplate.Spec.Template.Spec, "/dev/null")

	// The API server has no ServiceMonitors. But the files and the name that this one has must be enough for a scrape.
	monitor := k.shell(`helm template concordat "$CHART" --values values.yaml --set serviceMonitor.enabled=true --show-only templates/servicemonitor.yaml`)
	setting := func(pattern string) string { return regexp.MustCompile(pattern).FindStringSubmatch(monitor)[1] }
	secret := k.project("secret", projection{Name: setting(`ca: .*name: "(.*)"`)})
	for _, field := range []string{"ca", "cert", "keySecret"} {
		writeFile(k.t, filepath.Join(k.dir, "scrape", field), secret[setting(field+`: .*key: ([\w.-]+)`)])
	}
	k.shell(fmt.Sprintf("cd scrape && curl -sf --noproxy '*' --cacert ca --cert cert --key keySecret --resolve %[1]s:7201:%[2]s -H Host:%[2]s -o /dev/null https://%[1]s:7201/metrics",
		setting(`serverName: (\S+)`), k.hosts.ip(k.nodes[0])))
}

// checkCompanyValues checks that the values which a company's cluster demands reach the pods.
func (k *kubernetes) checkCompanyValues() {
	k.shell(upgrade + "--set enabled=true,podLabels.team=a,priorityClassName=high,serviceAccountName=b,podSecurityContext.runAsUser=1000,podSecurityContext.fsGroup=null " +
		"--set 'extraVolumes[0].name=ca,extraVolumes[0].configMap.name=ca,extraVolumeMounts[0].name=ca,extraVolumeMounts[0].mountPath=/ca'")
	template := k.get("statefulset", "concordat").Spec.Template
	pod := template.Spec
	got := fmt.Sprintln(template.Metadata.Labels["team"], pod.PriorityClassName, pod.ServiceAccountName, pod.SecurityContext, pod.mountPath(k.t, "ca"))
	if want := "a high b {1000 0} /ca\n"; got != want {
		k.t.Errorf("got %q, want %q", got, want)
	}

	// The pod that restores has another name than its node, whose identity it needs.
	k.shell(k.page("csi"))
	out := k.shell(`helm template parent "$CHART" --values values.yaml --values csi.yaml --set fullnameOverride=tx,maintenance.task=restore | tee csi.out
		kubectl create --dry-run=server -f csi.out`)
	if !strings.Contains(out, "/node/${POD_NAME}\n") || !strings.Contains(out, "/node/tx-0\n") {
		k.t.Errorf("the pods do not ask the CSI driver for their nodes' identities:\n%s", out)
	}
}

// checkTLSSecrets starts a node from Secrets in the form that cert-manager writes.
func (k *kubernetes) checkTLSSecrets() {
	k.shell(`for pod in concordat-{0,1,2}; do
		openssl x509 -in credentials/node-$pod.pem -out tls.crt
		openssl pkey -in credentials/node-$pod.pem -out tls.key
		kubectl create secret generic $pod-tls --type kubernetes.io/tls --from-file tls.crt --from-file tls.key --from-file ca.crt=credentials/ca.pem
	done`)
	k.shell(upgrade + "--set credentials.source=tlsSecrets")

	// It is another process than the running concordat-1, so it gets a machine of its own, from which it reaches no peer.
	const host = "concordat-1.elsewhere"
	pod := k.get("statefulset", "concordat").Spec.Template.Spec
	running := k.nodes
	k.nodes = nil
	args, env := k.prepare(host, pod)
	k.nodes = running
	run(k.t, host, args, env)
	k.awaitProbe(host, pod.Containers[0].LivenessProbe, "status 200")
	k.wantOneKey(host)
}

func (k *kubernetes) checkUpgrades(installed object) {
	k.shell(upgrade + "--set bootstrapSecret=concordat-bootstrap,databases.hotels.postgres=host=hotels")
	if jobs := k.shell("kubectl get jobs -o name"); jobs != "" {
		k.t.Errorf("an upgrade must not bootstrap, but there is %s", jobs)
	}
	if maps.Equal(installed.Spec.Template.Metadata.Annotations, k.get("statefulset", "concordat").Spec.Template.Metadata.Annotations) {
		k.t.Error("a new database does not restart the pods")
	}

	for value, want := range map[string]string{
		"databases.seats.postgres=postgres://agent:secret@db/seats": "has a password", "databases.seats.pasword-file=x": "pasword-file",
		"secret=concordat-nodes": "must differ",
	} {
		if out, err := k.try(upgrade + "--set " + value); err == nil || !strings.Contains(out, want) {
			k.t.Errorf("%s is not refused: %s", value, out)
		}
	}
}

// checkMaintenance runs the pods that restore, inspect and recover, all on one new volume. It restores what checkBackup has saved.
func (k *kubernetes) checkMaintenance() {
	for _, step := range []struct{ task, want string }{{"restore", "as generation 2"}, {"inspect", "concordat-0"}, {"recover", "only member of generation 3"}} {
		k.shell(upgrade + "--set maintenance.task=" + step.task)
		if n := k.get("statefulset", "concordat").Spec.Replicas; n != 0 {
			k.t.Errorf("%d nodes run during the task %s", n, step.task)
		}
		if log := k.complete("volume", k.get("pod", "concordat-0-"+step.task).Spec.podSpec, "backup/data/concordat.backup"); !strings.Contains(log, step.want) {
			k.t.Errorf("the task %s does not print %q:\n%s", step.task, step.want, log)
		}
	}

	k.shell(upgrade)
	if deleted := k.shell("kubectl get pvc data-concordat-0 -o jsonpath={.metadata.deletionTimestamp}"); deleted != "" {
		k.t.Error("the end of the maintenance deletes the restored volume")
	}
}
