package deploy

import (
	"context"
	"crypto/rand"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
)

const (
	// machineIP is the address of the one machine, in the network of its pods.
	machineIP  = "10.244.0.1"
	cniPlugins = "/usr/lib/cni"
	// repository has the tags 0.1.0 and 0.1.1, both of this tree.
	repository = "registry.example.com/concordat"
)

// needPrograms returns a *skip.Missing for the first program that is not installed. part is the part of 'make soak'.
func needPrograms(part string, programs ...string) error {
	for _, program := range programs {
		if skip.NeedsProgram(program) != nil {
			return &skip.Missing{What: program, Advice: "run 'make soak PARTS=" + part + "', which installs it"}
		}
	}
	return nil
}

// terminal runs commands in a directory, as the administrator of a Kubernetes cluster.
type terminal struct {
	t   *testing.T
	dir string
	env []string // for kubectl and helm
}

func (term terminal) try(commands string) (string, error) {
	return tryShell(term.t, term.dir, commands, term.env...)
}

// shell runs commands, which must succeed, and about which the API server must have no warning.
func (term terminal) shell(commands string) string {
	term.t.Helper()
	out := shell(term.t, term.dir, commands, term.env...)
	if strings.Contains(out, "Warning:") || strings.Contains(out, "PodSecurity") {
		term.t.Errorf("%s:\n%s", commands, out)
	}
	return out
}

// await repeats commands until they succeed and print want.
func (term terminal) await(commands, want string) {
	term.t.Helper()
	eventually.NoError(term.t, func() error {
		out, err := term.try("sleep 0.3\n" + commands) // each try costs processes
		if err == nil && !strings.Contains(out, want) {
			err = fmt.Errorf("%s does not print %q:\n%s", commands, want, out)
		}
		return err
	})
}

// page returns the commands of kubernetes.md that have the given mark.
func (term terminal) page(mark string) string {
	return blocks(term.t, "kubernetes.md", "chart: "+mark)[0]
}

// daemon runs a program until the test ends. In its arguments, DIR is the terminal's directory.
func (term terminal) daemon(line string) {
	words := strings.Fields(strings.ReplaceAll(line, "DIR", term.dir))
	p := localcluster.NewProcess(words[0], words[0], term.dir, words[1:], nil)
	must(term.t, p.Start())
	term.t.Cleanup(func() {
		if err := p.Crashed(); err != nil {
			term.t.Error(err)
		}
		must(term.t, p.Kill())
	})
}

// startAPIServer starts an API server at ip, whose namespace default has the Pod Security Standard "restricted".
func startAPIServer(t *testing.T, ip, advertise string) terminal {
	chart, err := filepath.Abs("deploy/helm")
	must(t, err)
	dir := t.TempDir()
	term := terminal{t, dir, []string{"HOME=" + dir, "KUBECONFIG=" + dir + "/kubeconfig", "CHART=" + chart}}

	expand := strings.NewReplacer("HOST", ip, "ADVERTISE", advertise, "TOKEN", rand.Text()).Replace
	term.shell(expand(`openssl genrsa -out accounts.key 2048
		echo TOKEN,admin,admin,system:masters >tokens
		kubectl config set-cluster test --server https://HOST:6443 --insecure-skip-tls-verify
		kubectl config set-credentials test --token TOKEN
		kubectl config set-context test --cluster test --user test
		kubectl config use-context test`))
	term.daemon(expand("etcd --data-dir DIR/etcd --listen-client-urls http://HOST:2379 --advertise-client-urls http://HOST:2379 --listen-peer-urls http://HOST:2380"))
	term.daemon(expand(`kube-apiserver --etcd-servers http://HOST:2379 --bind-address HOST --advertise-address ADVERTISE --cert-dir DIR/api
		--token-auth-file DIR/tokens --authorization-mode RBAC --service-cluster-ip-range 10.96.0.0/24 --kubelet-preferred-address-types InternalIP
		--service-account-issuer https://test --service-account-key-file DIR/accounts.key --service-account-signing-key-file DIR/accounts.key`))

	term.await("kubectl get --raw /readyz && kubectl label namespace default pod-security.kubernetes.io/{enforce,warn}=restricted", "")
	return term
}

// startMachine starts a Kubernetes cluster of one machine, with the images of repository. It needs isolated().
//
// The test's own process then resolves the cluster's names, like an application in a pod. The commands of a terminal do
// not, like those on an operator's machine.
func startMachine(t *testing.T) terminal {
	// With an address of its own, the bridge does not take that of a pod, which would change when the pod goes.
	shell(t, "", "ip link add pods address 02:00:00:00:00:01 type bridge; ip address add "+machineIP+"/24 dev pods; ip link set pods up")
	term := startAPIServer(t, machineIP, machineIP)

	const config = "/run/test" // the files of testdata/kubernetes name this directory
	must(t, os.CopyFS(config, os.DirFS("test/deploy/testdata/kubernetes")))
	must(t, os.Symlink(term.dir+"/kubeconfig", config+"/kubeconfig"))
	term.daemon("containerd --config /run/test/containerd.toml")
	term.daemon("coredns -conf /run/test/Corefile")
	term.daemon("kube-scheduler --kubeconfig DIR/kubeconfig --leader-elect=false --secure-port 0")
	term.daemon(`kube-controller-manager --kubeconfig DIR/kubeconfig --leader-elect=false --secure-port 0 --node-monitor-grace-period 10m
		--service-account-private-key-file DIR/accounts.key --flex-volume-plugin-dir /run/test/flex`)

	term.await("ctr version", "Server")
	buildImages(t)
	term.daemon("kubelet --config /run/test/kubelet.yaml --kubeconfig DIR/kubeconfig --node-ip " + machineIP)
	createVolumes(term)
	term.await("kubectl get serviceaccount default && kubectl wait node machine --for=condition=Ready", "")

	net.DefaultResolver.PreferGo = true
	net.DefaultResolver.Dial = func(ctx context.Context, network, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, network, machineIP+":53")
	}
	return term
}

// buildImages builds the Dockerfile and the pods' sandbox, and gives both to containerd. There is no registry, so the
// Dockerfile's base image is a stand-in, which gets its programs, Go and Go's caches from this machine.
func buildImages(t *testing.T) {
	shell(t, "", `
		export BUILDAH_ISOLATION=chroot
		buildah() { command buildah --root $WORK/store --runroot $WORK/run --storage-driver vfs "$@"; }
		publish() { buildah push --quiet $1 docker-archive:$WORK/image.tar:$2; ctr --namespace k8s.io images import $WORK/image.tar; rm $WORK/image.tar; }

		pause=$(buildah from scratch)
		buildah copy $pause $(command -v catatonit) /pause
		buildah config --user 65535 --entrypoint '["/pause", "-P"]' $pause
		buildah commit --quiet --rm $pause pause
		publish pause localhost/pause:1

		mkdir -p $WORK/base/{usr,tmp,etc/ssl/certs}
		for link in /bin /lib /lib64; do [[ ! -L $link ]] || cp -P $link $WORK/base; done
		cp /etc/ssl/certs/ca-certificates.crt $WORK/base/etc/ssl/certs
		base=$(buildah from scratch)
		buildah copy $base $WORK/base /
		buildah config --env PATH=/goroot/bin:/usr/bin --env HOME=/tmp --env GOPROXY=off --env GOMODCACHE=$(go env GOMODCACHE) --env GOCACHE=/gocache $base
		buildah commit --quiet --rm $base base

		buildah build --from base --pull-never --network host --volume /usr:/usr:ro --volume $(go env GOROOT):/goroot:ro \
			--volume $(go env GOMODCACHE):$(go env GOMODCACHE) --volume $(go env GOCACHE):/gocache \
			--file deploy/docker/Dockerfile --build-arg VERSION=v$(.ci/version) --tag concordat .
		publish concordat $REPOSITORY:0.1.0
		ctr --namespace k8s.io images tag $REPOSITORY:0.1.{0,1}
		rm -r $WORK/*`, "WORK="+t.TempDir(), "REPOSITORY="+repository)
}

// createVolumes stands in for a provisioner. The kubelet gives a local volume to the pod's fsGroup, as it does with a
// cloud's disk. No volume is used twice.
func createVolumes(term terminal) {
	objects := `---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: kubernetes.io/no-provisioner, volumeBindingMode: WaitForFirstConsumer,
 allowVolumeExpansion: true, metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}}`
	for i := range 30 {
		name := fmt.Sprint("volume-", i)
		must(term.t, os.MkdirAll(filepath.Join(volumesDir, name, "lost+found"), 0o755))
		objects += fmt.Sprintf(`
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: %[1]s}, spec: {storageClassName: local, capacity: {storage: 20Gi},
 accessModes: [ReadWriteOnce], local: {path: %[2]s/%[1]s},
 nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}}}`, name, volumesDir)
	}
	term.shell("kubectl create -f - <<'END'\n" + objects + "\nEND")
}

// volumesDir has a directory for each PersistentVolume, of the same name.
const volumesDir = "/var/lib/volumes"
