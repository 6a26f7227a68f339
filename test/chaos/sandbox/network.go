//go:build linux

package sandbox

import (
	"errors"
	"fmt"
	"os"
	"regexp"
	"strconv"
	"syscall"
)

// Network gives each child a network namespace on a shared bridge, so that packets can be dropped, rejected or
// delayed per child.
type Network struct {
	hosts map[string]string
}

// Names within the namespaces.
const (
	namespaces = "/run/netns"
	bridge     = "concordat0"
	subnet     = "10.77.0."
)

// NewNetwork creates the namespaces. The calling process gets host address 1.
func NewNetwork(children []string) (*Network, error) {
	if !Inside() {
		return nil, errors.New("refusing to change the host's network: call Reexec first")
	}
	if err := os.MkdirAll(namespaces, 0o755); err != nil {
		return nil, err
	}
	if err := syscall.Mount("none", namespaces, "tmpfs", 0, ""); err != nil {
		return nil, fmt.Errorf("mount %s: %w", namespaces, err)
	}
	n := &Network{hosts: map[string]string{}}
	script := "ip link set lo up; ip link add " + bridge + " type bridge; ip addr add " + subnet + "1/24 dev " + bridge + "; ip link set " + bridge + " up"
	for i, child := range children {
		n.hosts[child] = subnet + strconv.Itoa(i+2)
		script += fmt.Sprintf(`
			ip netns add %[1]s
			ip link add veth-%[1]s type veth peer name eth0 netns %[1]s
			ip link set veth-%[1]s master %[2]s up
			ip -n %[1]s addr add %[3]s/24 dev eth0
			ip -n %[1]s link set eth0 up
			ip -n %[1]s link set lo up`, child, bridge, n.hosts[child])
	}
	_, err := run("sh", "-ec", script)
	return n, err
}

// Close removes the namespaces and the bridge. All children must have exited.
func (n *Network) Close() error {
	script := "ip link del " + bridge
	for child := range n.hosts { // delete the link explicitly: the kernel destroys a namespace asynchronously
		script += "; ip link del veth-" + child + "; ip netns del " + child
	}
	_, err := run("sh", "-ec", script)
	return errors.Join(err, syscall.Unmount(namespaces, 0))
}

// Host returns a child's IP address.
func (n *Network) Host(child string) string { return n.hosts[child] }

// Prefix returns the command prefix that execs a program in the child's namespace.
func (n *Network) Prefix(child string) []string {
	return []string{"nsenter", "--net=" + namespaces + "/" + child, "--"}
}

// runIn runs shell commands in the child's namespace and returns their output.
func (n *Network) runIn(child, script string) (string, error) {
	words := append(n.Prefix(child), "sh", "-ec", script)
	return run(words[0], words[1:]...)
}

// Direction of packets, seen from the child.
type Direction string

// The directions.
const (
	In  Direction = "INPUT"
	Out Direction = "OUTPUT"
)

// Drop drops the child's packets from or to other, or all hosts if other is empty. Loopback is not affected.
func (n *Network) Drop(child string, d Direction, other string) error {
	line := "iptables -w -A INPUT ! -i lo"
	match := " -s "
	if d == Out {
		line = "iptables -w -A OUTPUT ! -o lo"
		match = " -d "
	}
	if other != "" {
		line += match + n.hosts[other]
	}
	_, err := n.runIn(child, line+" -j DROP")
	return err
}

// DropInbound drops the packets for the child's given TCP ports. The connections that the child opens still work.
func (n *Network) DropInbound(child string, ports ...string) error {
	script := ""
	for _, port := range ports {
		script += "iptables -w -A INPUT -p tcp --dport " + port + " -j DROP\n"
	}
	_, err := n.runIn(child, script)
	return err
}

// Reset responds to each of the child's inbound TCP packets with a reset.
func (n *Network) Reset(child string) error {
	_, err := n.runIn(child, "iptables -w -A INPUT ! -i lo -p tcp -j REJECT --reject-with tcp-reset")
	return err
}

// Slow limits the child's outbound rate. Excess packets are queued for up to latency, then dropped.
func (n *Network) Slow(child, rate, latency string) error {
	_, err := n.runIn(child, "tc qdisc add dev eth0 root tbf rate "+rate+" burst 1600 latency "+latency)
	return err
}

// counters matches the packet counts of the rules that iptables lists, and of the queue that Slow adds.
var counters = regexp.MustCompile(`(?m)^ *(\d+) +\d+ +(?:DROP|REJECT) |overlimits (\d+)`)

// Hits returns the number of packets affected by the child's active faults.
func (n *Network) Hits(child string) (hits int, err error) {
	out, err := n.runIn(child, "iptables -w -nvxL; tc -s qdisc show dev eth0")
	for _, m := range counters.FindAllStringSubmatch(out, -1) {
		count, _ := strconv.Atoi(m[1] + m[2]) // one group has digits, the other is empty
		hits += count
	}
	return hits, err
}

// Heal ends every fault of a child's network.
func (n *Network) Heal(child string) error {
	_, err := n.runIn(child, "iptables -w -F; if tc qdisc show dev eth0 | grep -q tbf; then tc qdisc del dev eth0 root; fi")
	return err
}
