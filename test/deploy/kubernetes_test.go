package deploy

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/concordat-tx/concordat/test/support/eventually"
)

const manifestFile = "docs/deploy/kubernetes/concordat.yaml"

// manifest is the subset of a Kubernetes object that the tests use.
type manifest struct {
	Kind     string
	Metadata metadata
	Spec     struct {
		ClusterIP                string `yaml:"clusterIP"`
		PublishNotReadyAddresses bool   `yaml:"publishNotReadyAddresses"`
		PodManagementPolicy      string `yaml:"podManagementPolicy"`
		ServiceName              string `yaml:"serviceName"`
		MaxUnavailable           int    `yaml:"maxUnavailable"`
		Replicas                 int
		Selector                 struct {
			MatchLabels map[string]string `yaml:"matchLabels"`
		}
		Template struct {
			Metadata metadata
			Spec     podSpec
		}
		VolumeClaimTemplates []struct{ Metadata metadata } `yaml:"volumeClaimTemplates"`
		Containers           []struct{ Args []string }     // of a Pod
	}
}

type metadata struct {
	Name   string
	Labels map[string]string
}

type podSpec struct {
	TerminationGracePeriodSeconds int `yaml:"terminationGracePeriodSeconds"`
	Containers                    []struct {
		Args           []string
		Env            []struct{ Name, Value string }
		ReadinessProbe probe               `yaml:"readinessProbe"`
		LivenessProbe  probe               `yaml:"livenessProbe"`
		VolumeMounts   []map[string]string `yaml:"volumeMounts"`
	}
	Volumes []struct {
		Name   string
		Secret map[string]string
	}
}

type probe struct {
	HTTPGet struct{ Scheme, Port, Path string } `yaml:"httpGet"`
}

// mountPath returns the directory, with a final slash, at which the pod's container mounts a volume.
func (p podSpec) mountPath(t *testing.T, volume string) string {
	for _, m := range p.Containers[0].VolumeMounts {
		if m["name"] == volume {
			return m["mountPath"] + "/"
		}
	}
	t.Fatalf("volume %s is not mounted", volume)
	return ""
}

// readManifests returns the objects of a kind in manifestFile, by name.
func readManifests(t *testing.T, kind string) map[string]manifest {
	return readManifestsOf(t, "concordat.yaml", kind)
}

// readManifestsOf is like readManifests, for another file of the same directory.
func readManifestsOf(t *testing.T, file, kind string) map[string]manifest {
	found := map[string]manifest{}
	for d := yaml.NewDecoder(strings.NewReader(readFile(t, filepath.Join(filepath.Dir(manifestFile), file)))); ; {
		var m manifest
		if err := d.Decode(&m); errors.Is(err, io.EOF) {
			return found
		} else if err != nil {
			t.Fatal(err)
		}
		if m.Kind == kind {
			found[m.Metadata.Name] = m
		}
	}
}

// Pods have stable names and keep their data, and evictions leave a majority of the nodes.
func TestKubernetes(t *testing.T) {
	for name, m := range readManifests(t, "StatefulSet") {
		pod, s := m.Spec.Template.Spec, readManifests(t, "Service")[m.Spec.ServiceName].Spec
		if s.ClusterIP != "None" || !s.PublishNotReadyAddresses || pod.TerminationGracePeriodSeconds < 15 {
			t.Errorf("%s: %+v at %+v", name, m.Spec, s)
		}
		args := pod.Containers[0].Args
		if !strings.HasPrefix(args[slices.Index(args, "--data-dir")+1], pod.mountPath(t, m.Spec.VolumeClaimTemplates[0].Metadata.Name)) {
			t.Errorf("%s: --data-dir is not on a persistent volume", name)
		}
		if args[0] != "server" {
			continue
		}
		if m.Spec.PodManagementPolicy != "Parallel" {
			t.Errorf("%s: podManagementPolicy must be Parallel, because one node alone never becomes ready", name)
		}
		budget := readManifests(t, "PodDisruptionBudget")[name].Spec
		if !maps.Equal(budget.Selector.MatchLabels, m.Spec.Template.Metadata.Labels) || budget.MaxUnavailable != (m.Spec.Replicas-1)/2 {
			t.Errorf("%s: the PodDisruptionBudget must allow the eviction of a minority of its pods: %+v", name, budget)
		}
	}
}

var createSecret = regexp.MustCompile(`kubectl create secret generic (\S+) --from-file=(.*)`)

// With the files of their Secrets, the pods' commands start a cluster that commits and passes its probes. They
// ignore the environment variables that Kubernetes adds for a Service named concordat.
func TestKubernetesRunsACluster(t *testing.T) {
	t.Parallel()
	text, sets := readFile(t, manifestFile), readManifests(t, "StatefulSet")
	dir, secrets := setUp(t, text), map[string][]string{}
	for _, m := range createSecret.FindAllStringSubmatch(text, -1) {
		secrets[m[1]] = strings.Split(m[2], " --from-file=")
	}
	pods := map[string]podSpec{} // by host name
	for name, m := range sets {
		for i := range m.Spec.Replicas {
			pods[fmt.Sprintf("%s-%d.%s", name, i, m.Spec.ServiceName)] = m.Spec.Template.Spec
		}
	}
	h, data := newHosts(t), t.TempDir()
	mountSecrets := func(host string, pod podSpec) {
		for _, v := range pod.Volumes {
			for _, file := range secrets[v.Secret["secretName"]] {
				writeFile(t, filepath.Join(data, host, pod.mountPath(t, v.Name), filepath.Base(file)), readFile(t, filepath.Join(dir, file)))
			}
		}
	}
	var probes []string
	for host, pod := range pods {
		name, _, _ := strings.Cut(host, ".")
		localize := func(words ...string) []string {
			words = strings.Split(strings.ReplaceAll(strings.Join(words, "\n"), "$(POD_NAME)", name), "\n")
			return h.localize(host, data, slices.Collect(maps.Keys(pods)), words)
		}
		mountSecrets(host, pod)
		c := pod.Containers[0]
		env := []string{"CONCORDAT_PORT=tcp://10.0.0.1:7001", "CONCORDAT_SERVICE_HOST=10.0.0.1", "CONCORDAT_SERVICE_PORT_GRPC=7001"}
		for _, e := range c.Env {
			env = append(env, e.Name+"="+e.Value)
		}
		run(t, name, localize(c.Args...), localize(env...))
		for _, p := range []probe{c.ReadinessProbe, c.LivenessProbe} {
			probes = append(probes, fmt.Sprintf("%s://%s:%s%s", p.HTTPGet.Scheme, h.ip(host), p.HTTPGet.Port, p.HTTPGet.Path))
		}
	}
	// The kubelet has no certificate and does not verify the server's.
	kubelet := http.Client{Transport: &http.Transport{DisableKeepAlives: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}}
	eventually.True(t, "a node is not ready, and says what it waits for", func() bool {
		resp, err := kubelet.Get("https://" + h.ip("concordat-0.concordat") + ":7201/readyz")
		if err != nil {
			return false
		}
		defer resp.Body.Close()
		body, _ := io.ReadAll(resp.Body)
		return resp.StatusCode == http.StatusServiceUnavailable && strings.Contains(string(body), "concordat cluster bootstrap")
	})
	job, unnamed := readManifestsOf(t, "bootstrap.yaml", "Job")[""]
	if !unnamed || len(readManifests(t, "Job")) > 0 {
		t.Fatal("'kubectl apply' must not be able to run the bootstrap")
	}
	mountSecrets("job", job.Spec.Template.Spec)
	args := h.localize("job", data, slices.Collect(maps.Keys(pods)), job.Spec.Template.Spec.Containers[0].Args)
	shell(t, dir, "concordat "+strings.Join(args, " "))
	expectCommit(t, dir, h.ip("concordat-0.concordat")+":7001", "seats")
	for _, url := range probes {
		eventually.True(t, url+" returns 200", func() bool {
			resp, err := kubelet.Get(url)
			return err == nil && resp.Body.Close() == nil && resp.StatusCode == http.StatusOK
		})
	}
	restoreAndRecover(t, h, dir, data)
}

// restoreAndRecover takes a backup, and runs the commands of restore.yaml and recover.yaml on one new volume.
func restoreAndRecover(t *testing.T, h *hosts, dir, data string) {
	commandOf := func(pod string) string {
		args := readManifestsOf(t, pod+".yaml", "Pod")[pod].Spec.Containers[0].Args
		return "concordat " + strings.Join(h.localize("volume", data, nil, args), " ")
	}
	shell(t, dir, "concordat backup monday.backup --credentials credentials --nodes "+h.ip("concordat-0.concordat")+":7001")
	shell(t, dir, "cat monday.backup | "+commandOf("restore"))
	shell(t, dir, commandOf("recover"))
}
