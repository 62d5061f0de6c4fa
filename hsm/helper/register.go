package helper

import (
	"os"
	"strings"
	"sync"
)

// processNamePrefix is the start of the first argument of a helper's process, which is its name in
// the list of processes. The name of the service follows.
const processNamePrefix = "keycustodian-helper:"

// controlFD is the descriptor of a helper's connection to its parent, after the three standard ones.
const controlFD = 3

var services struct {
	sync.Mutex
	names map[string]bool
}

// Register names a service of this program. Call it from an init function of the package
// that has the service.
//
// In a process that was started as this service, Register does not return: it serves until
// the parent closes the connection, and then ends the process. So a program that embeds the
// package does not have to know about helpers. Its main cannot forget to run a helper, and
// never runs inside one. A helper cannot start helpers, because it never reaches that code.
// These are the reasons why this init function may have an effect and call os.Exit.
func Register(name string, service func() Handler) {
	if len(os.Args) > 0 && os.Args[0] == processNamePrefix+name {
		os.Exit(serve(service))
	}
	if name == "" || strings.ContainsAny(name, "\x00: ") {
		panic("helper: the name of a service is a word")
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
