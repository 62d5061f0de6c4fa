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

// The marker variables repeat the addresses that an agent has exported, so that a later agent can tell that it would
// only replace another nodectl agent. The socket's name is not enough: GNOME's ssh-agent socket is also called ssh.
const (
	sshMarkerVar   = "NODECTL_AGENT_SSH"
	vaultMarkerVar = "NODECTL_AGENT_VAULT"
)

// socketVariables returns the environment variables for the Unix sockets. If a protocol's variables already refer to
// another server, it omits them and prints a notice, unless the user explicitly requested that protocol.
func socketVariables(a *cli.App, o agentOptions, sockets []agentSocket) []variable {
	all := []variable{}
	var names, skipped []string
	for _, socket := range sockets {
		if socket.path == "" || !o.allows(socket.name) {
			continue
		}
		names = append(names, socket.name)
		if socket.conflict != nil && !o.requests(socket.name) {
			if name := socket.conflict(a.Getenv, socket.path); name != "" {
				skipped = append(skipped, socket.name+" ($"+name+")")
				continue
			}
		}
		all = append(all, withOpenBao(a.Getenv, socket.variables(socket.path))...)
	}
	if skipped != nil {
		a.Infof("the variables for %s name another server and stay as they are; to use this agent instead, add --protocols %s",
			strings.Join(skipped, " and "), strings.Join(names, ","))
	}
	return all
}

// withOpenBao appends overrides for the BAO_ variables that OpenBao prefers to their VAULT_ equivalents, if they are
// already set. Otherwise they stay unset, so that a VAULT_TOKEN that the user sets later also applies to OpenBao.
func withOpenBao(getenv func(string) string, variables []variable) []variable {
	preferred := map[string]string{"VAULT_TOKEN": "BAO_TOKEN", "VAULT_AGENT_ADDR": "BAO_AGENT_ADDR"}
	for _, v := range variables {
		if name := preferred[v.Name]; name != "" && getenv(name) != "" {
			variables = append(variables, variable{name, v.Value})
		}
	}
	return variables
}

// sshConflict implements protocol.conflict for ssh.
func sshConflict(getenv func(string) string, path string) string {
	if value := getenv("SSH_AUTH_SOCK"); value != "" && value != getenv(sshMarkerVar) && isOtherServer(value, path) {
		return "SSH_AUTH_SOCK"
	}
	return ""
}

// vaultConflict implements protocol.conflict for vault. It sends nothing over the network, and assumes that an address
// other than a Unix socket has a live server.
func vaultConflict(getenv func(string) string, path string) string {
	addresses := []string{"VAULT_ADDR", "VAULT_AGENT_ADDR", "BAO_ADDR", "BAO_AGENT_ADDR"}
	for _, name := range addresses {
		value := getenv(name)
		if value == "" || value == getenv(vaultMarkerVar) {
			continue
		}
		if socket, local := strings.CutPrefix(value, "unix://"); !local || isOtherServer(socket, path) {
			return name
		}
	}
	if slices.ContainsFunc(addresses, func(name string) bool { return getenv(name) != "" }) {
		return ""
	}

	// A token without an address belongs to a Vault at the default address, or at an address configured in a file.
	for _, name := range []string{"VAULT_TOKEN", "BAO_TOKEN"} {
		if value := getenv(name); value != "" && value != noToken {
			return name
		}
	}
	return ""
}

// isOtherServer reports whether a server is listening at path, and path is not the same file as own.
func isOtherServer(path, own string) bool {
	theirs, _ := os.Stat(path)
	ours, _ := os.Stat(own)
	return !os.SameFile(theirs, ours) && checkListening(path) == nil
}

// checkListening returns nil if a server is listening on the Unix socket at path, even if its backlog is full.
func checkListening(path string) error {
	conn, err := net.Dial("unix", path)
	if err == nil {
		conn.Close()
	} else if errors.Is(err, syscall.EAGAIN) {
		return nil
	}
	return err
}
