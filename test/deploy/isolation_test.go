package deploy

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// A kubelet takes its machine for its own: it mounts, listens, and fills /var/lib. So with -pods, the test binary runs
// itself again in new namespaces, with no route out and with its files in memory. When it ends or is killed, the kernel
// ends all processes of the namespaces, and with them go the mounts, the files and the network.

const (
	isolatedVariable = "TEST_ISOLATED"
	cgroupRoot       = "/sys/fs/cgroup"
)

func isolated() bool { return os.Getenv(isolatedVariable) != "" }

// enterScript moves itself into the control groups in $CGROUPS, and runs its arguments in new namespaces.
const enterScript = `
for group in $CGROUPS; do echo $$ >$group/cgroup.procs; done
exec unshare --net --mount --uts --ipc --cgroup --pid --fork --kill-child --mount-proc "$@"`

// initScript is the first process of the namespaces. It prepares them, runs its arguments, and reaps orphans meanwhile.
const initScript = `
# /sys must show the new network, and our control groups as the roots.
hierarchies=$(awk '$3 == "cgroup" {sub(/^rw,(nosuid,|nodev,|noexec,|relatime,)*/, "", $4); print $2, $4}' /proc/mounts)
umount --recursive --lazy /sys
mount -t sysfs -o ro sysfs /sys
if [[ $hierarchies ]]; then
	mount -t tmpfs tmpfs /sys/fs/cgroup
	while read -r path options; do mkdir $path; mount -t cgroup -o $options cgroup $path; done <<<"$hierarchies"
else
	# In version 2, a group that passes controllers on to its children can have no process of its own.
	mount -t cgroup2 cgroup2 /sys/fs/cgroup
	mkdir /sys/fs/cgroup/init
	for pid in $(</sys/fs/cgroup/cgroup.procs); do echo $pid >/sys/fs/cgroup/init/cgroup.procs || true; done 2>/dev/null
fi

checkout=$(realpath ../..)
for path in /run /var/lib /var/log /var/tmp /dev/shm; do mount -t tmpfs tmpfs $path; done
export TMPDIR=/var/tmp

# These mounts hide a checkout in a place such as /var/lib/jenkins. It is still reachable from the working directory.
if [[ ! -d $checkout ]]; then
	mkdir -p "$checkout"
	mount --no-canonicalize --bind ../.. "$checkout"
	cd "$checkout/test/deploy"
fi

# Only the settings of the network belong to a namespace. The kubelet insists on these others, so it is shown plain files.
mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,ro /proc/sys
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
	kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
	file=$(mktemp)
	echo ${setting#*=} >$file
	[[ ! -e /proc/sys/${setting%=*} ]] || mount --bind $file /proc/sys/${setting%=*}
done
[[ ! -e /dev/kmsg ]] || mount --bind /dev/null /dev/kmsg

mount --make-rshared / # with the containers, not with the host
hostname machine
ip link set lo up
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
"$@" || exit # a plain last command would replace the shell`

// cleanScript removes the control groups in its arguments when its input ends. They are all that outlives the namespaces,
// and they are busy until the kernel has ended their processes.
const cleanScript = `
cat
for group; do
	for _ in {1..600}; do find $group -depth -type d -delete 2>/dev/null && break; sleep 0.1; done
done`

// runIsolated runs this test binary again in new namespaces, and returns its exit status.
func runIsolated() int {
	err := isolate()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		return max(exit.ExitCode(), 1)
	}
	if err != nil {
		return skip.Status(err)
	}
	return 0
}

func isolate() error {
	if err := needMachine(); err != nil {
		return err
	}
	// Inside, there is no network.
	if out, err := exec.Command("go", "-C", "../..", "mod", "download").CombinedOutput(); err != nil {
		return fmt.Errorf("go mod download: %v: %s", err, out) // not wrapped: it is not the tests' status
	}

	groups, err := createCgroups()
	cleaner := exec.Command("bash", append([]string{"-c", cleanScript, "clean"}, groups...)...)
	cleaner.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // it survives a kill of our process group
	alive, pipeErr := cleaner.StdinPipe()
	if err := errors.Join(pipeErr, cleaner.Start()); err != nil {
		return err
	}
	defer func() { _, _ = alive.Close(), cleaner.Wait() }()
	if err != nil {
		return &skip.Missing{What: "control groups of its own (" + err.Error() + ")", Advice: "run it on a machine, or in a container with --privileged --cgroupns host"}
	}

	tests := exec.Command("bash", append([]string{"-ec", enterScript, "enter", "bash", "-ec", initScript, "init"}, os.Args...)...)
	tests.Env = append(os.Environ(), isolatedVariable+"=1", "CGROUPS="+strings.Join(groups, " "))
	tests.Stdout = os.Stdout
	tests.Stderr = os.Stderr
	tests.SysProcAttr = &syscall.SysProcAttr{}
	localcluster.KillWithParent(tests.SysProcAttr)
	return tests.Run()
}

// needMachine returns a *skip.Missing unless this machine can run a cluster.
func needMachine() error {
	if runtime.GOOS != "linux" {
		return &skip.Missing{What: "Linux", Advice: "run 'make soak PARTS=kubernetes' in a virtual machine"}
	}
	if err := skip.NeedsRoot("run containers"); err != nil {
		return err
	}
	err := needPrograms("kubernetes", "helm", "kubectl", "etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "coredns",
		"containerd", "ctr", "runc", cniPlugins+"/bridge", "buildah", "catatonit", "ip", "unshare")
	if err != nil {
		return err
	}
	if exec.Command("unshare", "--net", "--mount", "--cgroup", "--pid", "--fork", "--mount-proc", "true").Run() != nil {
		return &skip.Missing{What: "the right to create namespaces", Advice: "run it on a machine, or in a container with --privileged --cgroupns host"}
	}
	return nil
}

// createCgroups creates a control group in each hierarchy. It returns their directories, also after an error.
func createCgroups() (created []string, err error) {
	parents, err := cgroupParents()
	if err != nil {
		return nil, err
	}
	for _, parent := range parents {
		group, err := os.MkdirTemp(parent, "concordat-test-")
		if err != nil {
			return created, err
		}
		created = append(created, group)
		if err := configureCgroup(group); err != nil {
			return created, err
		}
	}
	return created, nil
}

// configureCgroup sets those files of a new group that its hierarchy has.
func configureCgroup(group string) error {
	// By default, a whole group gets the processor time of one process. The cluster has more than ten.
	settings := map[string]string{"cpu.shares": "10240", "cpu.weight": "1000"}
	// In version 1, a new cpuset has no processor and no memory.
	for _, file := range []string{"cpuset.cpus", "cpuset.mems"} {
		if ofParent, err := os.ReadFile(filepath.Join(group, "..", file)); err == nil {
			settings[file] = string(ofParent)
		}
	}

	for file, value := range settings {
		path := filepath.Join(group, file)
		if _, err := os.Stat(path); err != nil {
			continue
		}
		if err := os.WriteFile(path, []byte(value), 0); err != nil {
			return err
		}
	}
	return nil
}

// cgroupParents returns the groups below which the test creates its own. In version 1, those are the groups of this
// process. In version 2, only the root may have both processes and children with controllers.
func cgroupParents() (parents []string, err error) {
	if controllers, err := os.ReadFile(cgroupRoot + "/cgroup.subtree_control"); err == nil {
		if !slices.Contains(strings.Fields(string(controllers)), "memory") {
			return nil, errors.New(cgroupRoot + " does not pass the controller memory on")
		}
		return []string{cgroupRoot}, nil
	}

	own, err := os.ReadFile("/proc/self/cgroup")
	for line := range strings.Lines(string(own)) {
		fields := strings.SplitN(strings.TrimSpace(line), ":", 3) // number, controllers, path
		if hierarchy := strings.TrimPrefix(fields[1], "name="); hierarchy != "" {
			parents = append(parents, filepath.Join(cgroupRoot, hierarchy, fields[2]))
		}
	}
	return parents, err
}
