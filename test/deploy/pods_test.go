package deploy

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

var withPods = flag.Bool("pods", false, "run the chart in real pods, in namespaces of their own; needs root")

// The commands of docs/operate/kubernetes.md work in real pods, and lose no commit. Each subtest can run alone, as with
// -run TestPods/running/upgrade.
func TestPods(t *testing.T) {
	if !*withPods {
		t.Skip("run 'make soak PARTS=kubernetes'")
	}
	machine := startMachine(t)

	t.Run("wrong image", func(t *testing.T) {
		r := prepareRelease(t, machine)
		r.setImage("typo")
		r.shell(r.page("install"))
		r.await("kubectl get pods -o jsonpath={..waiting.reason}", "Image")
		r.setImage("0.1.0")
		r.repair()
		r.checkLostVolumesAreNotBootstrapped()
	})

	t.Run("too few machines", func(t *testing.T) {
		r := prepareRelease(t, machine)
		r.shell("sed -i /spreadOver/d values.yaml")
		r.shell(r.page("install"))
		r.await("kubectl get pods -o jsonpath={..conditions[*].message}", "anti-affinity")
		r.shell(oneMachine)
		r.repair()
		r.checkKeptVolumesAreNotBootstrapped()
	})

	t.Run("running", func(t *testing.T) {
		r := prepareRelease(t, machine)
		wantText(t, r.shell(r.page("install")), "wait job", "delete secret concordat-bootstrap", "port-forward concordat-0")
		r.finishInstall()

		for _, step := range []struct {
			name string
			run  func(installation)
		}{
			{"forwarded port", installation.checkForwardedPort},
			{"host names", installation.checkHostNames},
			{"deleted leader", installation.deleteLeader},
			{"upgrade", installation.upgradeAfterTypo},
			{"node down", installation.upgradeWithNodeDown},
			{"lost volume", installation.replaceVolume},
			{"larger volumes", installation.growVolumes}, // after a rolling restart, it would cause another
			{"renewal", installation.renew},
			{"expiry", installation.renewAfterExpiry},
			{"scaling", installation.scaleUpAndDown},
		} {
			passed := t.Run(step.name, func(t *testing.T) {
				r := *r
				r.t = t
				r.shop.during(t, func() {
					step.run(r)
					r.awaitRollout()
				})
				r.wantWorking()
			})
			if !passed {
				return // the next step would find a broken cluster
			}
		}
	})

	t.Run("disaster", func(t *testing.T) {
		r := prepareRelease(t, machine)
		r.shell(r.page("install"))
		r.finishInstall()
		r.restoreBackup()
		r.wantWorking()
		r.recoverFromQuorumLoss()
		r.wantWorking()
	})
}

// installation is the release concordat, with databases and an operator's directory of its own.
type installation struct {
	terminal
	servers databases
	shop    *shop // nil before finishInstall
}

// oneMachine adds the value that the page gives for a trial on one machine.
const oneMachine = `echo 'spreadOver: ""' >>values.yaml`

// fivePodsFit lowers the CPU request of the nodes, for a machine with two cores.
const fivePodsFit = `echo 'resources: {requests: {cpu: 100m}}' >>values.yaml`

// prepareRelease follows the page up to the install, and from the uninstall when the test ends.
func prepareRelease(t *testing.T, machine terminal) *installation {
	r := &installation{terminal: terminal{t, t.TempDir(), machine.env}, servers: startDatabases(t)}
	forwardPort(t, machineIP+":5432", r.servers.Replace("postgres:5432"))
	forwardPort(t, machineIP+":3306", r.servers.Replace("mysql:3306"))
	r.shell(r.page("files") + oneMachine)
	r.shell(fivePodsFit)
	r.setImage("0.1.0") // the page names the latest release, which the test's registry does not have
	r.servers.setUp(t, r.dir)

	t.Cleanup(func() {
		// t's context has ended, so the commands run for the parent test.
		if t.Failed() {
			out, _ := machine.try("kubectl get pods,jobs,pvc; kubectl get events --sort-by .lastTimestamp | tail -30; " +
				"for pod in $(kubectl get pods -o name); do kubectl logs --prefix --tail 20 $pod || true; done")
			t.Log(out)
		}
		machine.shell(r.page("uninstall") + r.page("purge") + "kubectl delete secret concordat-bootstrap --ignore-not-found")
		machine.await("kubectl get all,configmaps,secrets,pvc,pdb -o name | { ! grep concordat; }", "")
	})
	return r
}

func (r installation) setImage(tag string) {
	r.shell("sed -i 's|^image: .*|image: " + repository + ":" + tag + "|' values.yaml")
}

// connected returns a script that runs commands through the page's forwarded port, and then ends its jobs.
func (r installation) connected(commands string) string {
	return "trap 'kill $(jobs -p); wait' EXIT\n{\n" + r.page("connect") + "} >/dev/null\n" + commands
}

func (r installation) operate(commands string) string {
	r.t.Helper()
	return r.shell(r.connected(commands))
}

// finishInstall follows the page from the install to an application.
func (r *installation) finishInstall() {
	r.shell(r.page("wait"))
	r.awaitReady()
	r.await(r.connected(`concordat doctor --all >findings; grep -c "is served" findings`), "6") // two databases in three nodes
	r.operate("concordat cert issue client shop; concordat access grant client/shop --participant seats,payments")

	var nodes []string
	for i := range 3 {
		nodes = append(nodes, fmt.Sprintf("https://concordat-%d.concordat.default.svc:7201", i))
	}
	r.shop = openShop(r.t, r.dir+"/credentials/client-shop.pem", r.servers, nodes)
}

func (r installation) awaitReady() {
	r.t.Helper()
	r.await("kubectl get pods concordat-{0,1,2} --no-headers | grep -c '1/1 *Running'", "3")
}

func (r installation) awaitRollout() {
	r.t.Helper()
	r.shell("kubectl rollout status statefulset concordat --timeout=5m")
	r.awaitReady()
}

// podIDs returns a text that changes when one of the pods is replaced, or is about to be.
func (r installation) podIDs(pods string) string {
	return r.shell("kubectl get pods " + pods + " -o custom-columns=:metadata.uid,:metadata.deletionTimestamp")
}

// volume returns the directory that has the files of a pod's volume.
func (r installation) volume(pod string) string {
	return filepath.Join(volumesDir, r.shell("kubectl get pvc data-"+pod+" -o jsonpath={.spec.volumeName}"))
}

func wantText(t *testing.T, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("%q is not in:\n%s", part, text)
		}
	}
}

// repair upgrades a failed install whose values have been corrected.
func (r *installation) repair() {
	wantText(r.t, r.shell(r.page("upgrade")), "wait job")
	r.finishInstall()
	r.shop.during(r.t, func() {})
	r.wantWorking()
}

func (r installation) wantWorking() {
	r.t.Helper()
	r.shop.wantWorking(r.t, func() (string, error) { return r.try(r.connected("concordat doctor")) })
}

// keepOperator recreates the bootstrap Secret, to simulate an operator who did not delete it after the installation.
const keepOperator = "kubectl create secret generic concordat-bootstrap --from-file=credentials/operator-admin.pem\n"

// loseVolumes deletes all volumes and pods at once, and waits until the old pods are gone. kubectl must not do the
// waiting: with several pods, it can mistake a replacement for the deleted pod, and hang (kubernetes/kubernetes#135562).
func (r installation) loseVolumes() {
	r.t.Helper()
	old := strings.Fields(r.shell("kubectl get pods concordat-{0,1,2} -o jsonpath={.items[*].metadata.uid}"))
	r.shell("kubectl delete pvc data-concordat-{0,1,2} --wait=false; kubectl delete pod concordat-{0,1,2} --now --wait=false")
	r.await("kubectl get pods -o jsonpath={.items[*].metadata.uid} >uids; ! grep -E '"+strings.Join(old, "|")+"' uids", "")
}

// After a repair, all volumes are lost. Neither an upgrade nor a rollback to the repair creates another cluster.
func (r installation) checkLostVolumesAreNotBootstrapped() {
	r.shell(keepOperator)
	r.loseVolumes()
	r.checkUpgradeHasNoJob()

	r.shell("helm rollback concordat 2")
	r.await("kubectl get pods --selector job-name -o jsonpath={..waiting.message}", `configmap "concordat-bootstrap" not found`)
	r.checkUpgradeHasNoJob() // although that Job has not ended
	for i := range 3 {
		r.await(fmt.Sprint("kubectl exec concordat-", i, " -- concordat cluster status || true"), "has an empty data directory and waits: if the cluster is new")
	}
}

// An install on kept volumes continues their cluster, and its Job fails. That does not make it a failed install, which
// an upgrade would finish after the volumes are lost.
func (r installation) checkKeptVolumesAreNotBootstrapped() {
	r.shell(r.page("uninstall") + keepOperator + `helm install concordat "$CHART" --values values.yaml --set bootstrapSecret=concordat-bootstrap
		kubectl wait job concordat-bootstrap --for=condition=failed --timeout=5m`)
	wantText(r.t, r.shell("kubectl logs job/concordat-bootstrap"), "exists already")
	r.shop.during(r.t, func() {})

	r.loseVolumes()
	r.checkUpgradeHasNoJob()
}

func (r installation) checkUpgradeHasNoJob() {
	r.t.Helper()
	r.shell(upgrade + "--set bootstrapSecret=concordat-bootstrap")
	if jobs := r.shell("kubectl get jobs -o name"); jobs != "" {
		r.t.Fatalf("the upgrade would create a second cluster with %s", jobs)
	}
}

// The operator's machine reaches one pod, and cannot resolve the names of the others.
func (r installation) checkForwardedPort() {
	wantText(r.t, r.operate("concordat doctor --all"), "node/concordat-1, reachable", "node/concordat-2, database seats: is served")
	status := r.operate("concordat cluster status")
	if strings.Count(status, "Follower") != 2 || !strings.Contains(status, "Leader, ready") || strings.Count(status, "was asked through") != 2 {
		r.t.Errorf("the status does not show three nodes, two of them through the first:\n%s", status)
	}
	r.operate("concordat participants lost-commits seats; concordat cluster backup monday.backup")
	wantText(r.t, r.operate("coproc { exec concordat ui; }; read -r link <&$COPROC; echo $link"), "Console: http")
}

// A client that verifies host names may use any usual name of a pod or of the Service.
func (r installation) checkHostNames() {
	ip := r.shell("kubectl get pod concordat-0 -o jsonpath={.status.podIP}")
	r.shell(`for host in {concordat-0.,}concordat{,.default,.default.svc,.default.svc.cluster.local}; do
		curl --fail --silent --show-error --cacert credentials/ca.pem --cert credentials/operator-admin.pem --resolve $host:7201:` + ip + ` https://$host:7201/v1/cluster
	done`)
}

func (r installation) deleteLeader() {
	leader := regexp.MustCompile(`(?m)^(\S+) .*Leader, ready`).FindStringSubmatch(r.operate("concordat cluster status"))
	if leader == nil {
		r.t.Fatal("no node leads")
	}
	r.shell("kubectl delete pod " + leader[1])
}

// An upgrade to a wrong image stops one pod. Its correction needs no override, and replaces all pods.
func (r installation) upgradeAfterTypo() {
	r.setImage("typo")
	r.shell(r.page("upgrade"))
	r.await("kubectl get pod concordat-2 -o jsonpath={..waiting.reason}", "Image")
	r.shop.awaitCommits(r.t)

	r.setImage("0.1.1")
	r.shell(r.page("upgrade"))
	r.awaitRollout()
	if images := r.shell("kubectl get pods concordat-{0,1,2} -o jsonpath={..spec..image}"); strings.Count(images, ":0.1.1") != 3 {
		r.t.Errorf("the pods run %s", images)
	}
}

// While a pod cannot start, an upgrade is refused and stops no other, unless it is overridden.
func (r installation) upgradeWithNodeDown() {
	volume := r.volume("concordat-1")
	must(r.t, os.Rename(volume, volume+".away"))
	r.shell("kubectl delete pod concordat-1")

	before := r.podIDs("concordat-{0,2}")
	out, err := r.try(upgrade + "--set podLabels.changed=yes")
	if err == nil {
		r.t.Fatal("the upgrade is not refused")
	}
	wantText(r.t, out, "not ready: concordat-1", "--set allowNodeDown=true")
	r.shop.awaitCommits(r.t)
	if r.podIDs("concordat-{0,2}") != before {
		r.t.Error("the refused upgrade has stopped a pod")
	}

	// A node that is scaled away need not be ready, and a task stops all nodes anyway.
	r.shell(upgrade + "--dry-run=server --set replicas=1")
	r.shell(upgrade + "--dry-run=server --set maintenance.task=stop")
	r.shell(upgrade + "--set allowNodeDown=true") // it changes no pod, so that the shop's pause is that of the refusal

	must(r.t, os.Rename(volume+".away", volume))
	r.shell("kubectl delete pod concordat-1") // the kubelet would try again only after a delay
}

// A pod comes back with an empty volume. Its log and the page agree on what to do, and that works.
func (r installation) replaceVolume() {
	volume := r.volume("concordat-1")
	must(r.t, os.Rename(volume, volume+".lost"))
	must(r.t, os.Mkdir(volume, 0o755))
	r.shell("kubectl delete pod concordat-1")
	r.await("kubectl logs concordat-1", "In Kubernetes")

	log := r.shell("kubectl logs concordat-1")
	for _, command := range regexp.MustCompile(`(?m)^concordat .*`).FindAllString(r.page("replace"), -1) {
		wantText(r.t, log, "\n  "+command+"\n")
	}
	r.operate(r.page("replace"))
	r.await("kubectl logs concordat-1", "this node is a voting member")
}

func (r installation) renew() {
	r.shell(r.page("renew") + r.page("restart"))
	for i := range 3 {
		r.shell(fmt.Sprintf(`ip=$(kubectl get pod concordat-%[1]d -o jsonpath={.status.podIP})
			served=$(openssl s_client -connect $ip:7201 </dev/null 2>/dev/null | openssl x509 -noout -serial)
			test "$served" = "$(openssl x509 -noout -serial -in credentials/node-concordat-%[1]d.pem)"`, i))
	}
}

// The pods run with certificates that soon expire. Those come from a copy of the directory, because a renewal keeps
// the length of the validity.
func (r installation) renewAfterExpiry() {
	r.shell("mkdir brief; cp -r credentials brief; cd brief\n" + strings.Replace(r.page("renew"), "cert renew", "cert renew --validity 30s", 1) + r.page("expired"))
	r.await("! openssl x509 -checkend 0 -in brief/credentials/node-concordat-2.pem", "")
	r.await("kubectl get statefulset concordat", "0/3")

	r.shell(r.page("renew") + r.page("expired"))
}

func (r installation) growVolumes() {
	before := r.podIDs("concordat-{0,1,2}")
	r.shell(r.page("grow"))
	r.awaitRollout()
	wantText(r.t, r.shell("kubectl get statefulset concordat -o jsonpath={..requests.storage}"), "20Gi")
	if r.podIDs("concordat-{0,1,2}") != before {
		r.t.Error("a pod was replaced")
	}
}

func (r installation) scaleUpAndDown() {
	r.shell(`for pod in concordat-{3,4}; do concordat cert issue node $pod --hosts $pod.concordat.default.svc --credentials credentials; done
		kubectl create secret generic concordat-nodes --from-file=credentials/node-concordat-{0,1,2,3,4}.pem --dry-run=client -o yaml | kubectl replace -f -`)
	r.shell(upgrade + "--set replicas=5")
	r.awaitRollout()
	r.await(r.connected("concordat cluster status | grep -c Follower"), "4")
	r.wantWorking()

	for _, last := range []int{4, 3} {
		r.operate(fmt.Sprint("concordat cluster remove concordat-", last))
		r.shell(fmt.Sprintf("%s --set replicas=%d; kubectl delete pvc data-concordat-%[2]d", upgrade, last))
		r.awaitRollout()
	}
}

func (r installation) restoreBackup() {
	r.operate("concordat cluster backup monday.backup")
	r.shell(r.page("restore"))
	r.await("kubectl logs concordat-0-restore", "Restored")
	r.shell(upgrade)
	r.awaitRollout()
	r.operate("for name in seats payments; do concordat participants add $name --endpoint concordat-0@concordat-0.concordat.default.svc:7001; done")
}

// Only the volume of concordat-1 survives.
func (r installation) recoverFromQuorumLoss() {
	r.await(r.connected("concordat cluster status"), "\n0 unfinished")
	r.shell(upgrade + "--set maintenance.task=stop")
	r.await("kubectl get pods concordat-{0,1,2} --ignore-not-found | wc -l", "0")
	for _, task := range []string{"inspect", "recover"} {
		r.shell(upgrade + "--set maintenance.node=1,maintenance.task=" + task)
		r.await("kubectl get pod concordat-1-"+task+" -o jsonpath={.status.phase}", "Succeeded")
		wantText(r.t, r.shell("kubectl logs concordat-1-"+task), "generation")
	}

	r.shell("kubectl delete pvc data-concordat-{0,2}; " + upgrade)
	r.awaitRollout()
}
