package agentcmd

import (
	"errors"
	"net"
	"os"
	"slices"
	"strings"
	"syscall"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

// These variables repeat the addresses that an agent has set. By them a later agent knows that it
// replaces one of its own kind. The name of a socket does not tell: GNOME's is called ssh too.
const (
	ownSSH   = "NODECTL_AGENT_SSH"
	ownVault = "NODECTL_AGENT_VAULT"
)

// variablesOf returns the variables for the sockets in files. It leaves out those of a protocol whose
// variables name another server, unless the user has named the protocol, and says so.
func variablesOf(a *cli.App, o agentOptions, sockets []agentSocket) []variable {
	all := []variable{}
	var names, kept []string
	for _, socket := range sockets {
		if socket.path == "" || !o.allows(socket.name) {
			continue
		}
		names = append(names, socket.name)
		if socket.inUse != nil && !o.named(socket.name) {
			if name := socket.inUse(a.Getenv, socket.path); name != "" {
				kept = append(kept, socket.name+" ($"+name+")")
				continue
			}
		}
		all = append(all, withBao(a.Getenv, socket.variables(socket.path))...)
	}
	if kept != nil {
		a.Infof("the variables for %s name another server and stay as they are; to use this agent instead, add --protocols %s",
			strings.Join(kept, " and "), strings.Join(names, ","))
	}
	return all
}

// withBao adds the variables that OpenBao's programs prefer to Vault's, if they are set. Otherwise they
// stay unset, so that a VAULT_TOKEN that the user sets later holds for these programs too.
func withBao(getenv func(string) string, variables []variable) []variable {
	preferred := map[string]string{"VAULT_TOKEN": "BAO_TOKEN", "VAULT_AGENT_ADDR": "BAO_AGENT_ADDR"}
	for _, v := range variables {
		if name := preferred[v.Name]; name != "" && getenv(name) != "" {
			variables = append(variables, variable{name, v.Value})
		}
	}
	return variables
}

func otherSSHAgent(getenv func(string) string, path string) string {
	if set := getenv("SSH_AUTH_SOCK"); set != "" && set != getenv(ownSSH) && otherSocket(set, path) {
		return "SSH_AUTH_SOCK"
	}
	return ""
}

// otherVault sends nothing over the network: an address that is no socket counts as in use.
func otherVault(getenv func(string) string, path string) string {
	addresses := []string{"VAULT_ADDR", "VAULT_AGENT_ADDR", "BAO_ADDR", "BAO_AGENT_ADDR"}
	for _, name := range addresses {
		set := getenv(name)
		if socket, local := strings.CutPrefix(set, "unix://"); set != "" && set != getenv(ownVault) && (!local || otherSocket(socket, path)) {
			return name
		}
	}
	if slices.ContainsFunc(addresses, func(name string) bool { return getenv(name) != "" }) {
		return ""
	}
	// A token without an address is for a Vault at the default address, or at one that a file names.
	for _, name := range []string{"VAULT_TOKEN", "BAO_TOKEN"} {
		if set := getenv(name); set != "" && set != noToken {
			return name
		}
	}
	return ""
}

// otherSocket reports whether a server listens at path, and path is not the file own.
func otherSocket(path, own string) bool {
	theirs, _ := os.Stat(path)
	ours, _ := os.Stat(own)
	return !os.SameFile(theirs, ours) && listens(path) == nil
}

// listens returns nil if a server listens at a socket, also if its queue is full.
func listens(path string) error {
	conn, err := net.Dial("unix", path)
	if err == nil {
		conn.Close()
	} else if errors.Is(err, syscall.EAGAIN) {
		return nil
	}
	return err
}
