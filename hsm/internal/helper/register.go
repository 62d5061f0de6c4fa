package helper

import (
	"os"
	"strings"
	"sync"
)

// A helper's argv[0], which is its name in the process list, is processNamePrefix followed by the service's name.
const processNamePrefix = "keycustodian-helper:"

// controlFD is the helper's descriptor for the control socket to its parent. It follows the three standard ones.
const controlFD = 3

var services struct {
	sync.Mutex
	names map[string]bool
}

// Register makes a service available to [New]. Call it from an init function of the package that implements the
// service. It panics if name is empty or contains a colon, a space or a NUL byte.
//
// In a process that was started as this service's helper, Register does not return. It calls service to obtain the
// handler, serves requests until the parent closes the connection, and then calls [os.Exit]. This is unusual for an
// init function, but it means that a program that imports the package needs no knowledge of helpers. Its main
// function cannot forget to run a helper, and never runs inside one, so a helper does not start further helpers.
func Register(name string, service func() Handler) {
	if len(os.Args) > 0 && os.Args[0] == processNamePrefix+name {
		os.Exit(serve(service))
	}
	if name == "" || strings.ContainsAny(name, "\x00: ") {
		panic("helper: a service name must not be empty or contain a colon, space or NUL byte")
	}
	services.Lock()
	defer services.Unlock()
	if services.names == nil {
		services.names = map[string]bool{}
	}
	services.names[name] = true
}

func registered(name string) bool {
	services.Lock()
	defer services.Unlock()
	return services.names[name]
}
