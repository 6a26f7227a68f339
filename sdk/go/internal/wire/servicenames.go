package wire

import (
	"cmp"
	"sync"
)

// A service that is down or hangs cannot send its name. So that reports call it the same in every failure, the process
// remembers which service has answered at each host (L14).

const maxNamedHosts = 1000

var serviceNames = struct {
	sync.Mutex
	byHost map[string]string // "" if several services have answered there, as behind a gateway
}{byHost: map[string]string{}}

func noteServiceName(host, name string) {
	if name == "" {
		return
	}

	serviceNames.Lock()
	defer serviceNames.Unlock()
	switch earlier, known := serviceNames.byHost[host]; {
	case known && earlier != name:
		serviceNames.byHost[host] = ""
	case !known && len(serviceNames.byHost) < maxNamedHosts:
		serviceNames.byHost[host] = name
	}
}

// serviceAt returns the name of the only service that has answered at a host, or else the host.
func serviceAt(host string) string {
	serviceNames.Lock()
	defer serviceNames.Unlock()
	return cmp.Or(serviceNames.byHost[host], host)
}
