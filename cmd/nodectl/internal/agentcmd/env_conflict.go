package agentcmd

import (
	"errors"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

// The user's environment may already direct programs to another ssh-agent or Vault. That is a conflict, and by default
// the agent leaves those variables unchanged. The variables of another nodectl agent are not a conflict.
//
// To make its variables recognisable, an agent repeats the addresses that it exports in these marker variables.
// The socket's name is not enough: GNOME's ssh-agent socket is also called ssh.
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
		if socket.conflict != nil && !o.isRequested(socket.name) {
			if name := socket.conflict(a.Getenv, socket.path); name != "" {
				skipped = append(skipped, socket.name+" ($"+name+")")
				continue
			}
		}
		if socket.name == "vault" && !o.isRequested(socket.name) && hasVaultLogin(a.Getenv) {
			skipped = append(skipped, "vault (~/.vault-token)")
			continue
		}
		all = append(all, withOpenBao(a.Getenv, socket.variables(socket.path))...)
	}
	if skipped != nil {
		a.Infof("the environment variables for %s already point to another server and were left unchanged; "+
			"to use this agent instead, add --protocols %s",
			strings.Join(skipped, " and "), strings.Join(names, ","))
	}
	return all
}

// hasVaultLogin reports whether the user has the token file that vault login writes, and does not already use an agent.
// SOPS needs only that file, so such a user may have no variable that conflicts. With the agent's variables, SOPS would
// use the agent's keys, whichever address a file names.
func hasVaultLogin(getenv func(string) string) bool {
	home := getenv("HOME")
	info, err := os.Stat(filepath.Join(home, ".vault-token"))
	return home != "" && err == nil && info.Size() > 0 && getenv(vaultMarkerVar) == ""
}

// withOpenBao adapts variables for OpenBao, a fork of Vault that prefers BAO_ variables to their VAULT_ equivalents.
// If such a BAO_ variable is set in the environment, withOpenBao appends an override for it. An unset one stays unset,
// so that a VAULT_TOKEN that the user sets later also applies to OpenBao.
func withOpenBao(getenv func(string) string, variables []variable) []variable {
	preferred := map[string]string{"VAULT_TOKEN": "BAO_TOKEN", "VAULT_AGENT_ADDR": "BAO_AGENT_ADDR"}
	for _, v := range variables {
		if name := preferred[v.Name]; name != "" && getenv(name) != "" {
			variables = append(variables, variable{name, v.Value})
		}
	}
	return variables
}

// sshConflict returns the name of the variable that refers to another ssh-agent, or "" if there is no conflict.
// path is this agent's ssh socket.
func sshConflict(getenv func(string) string, path string) string {
	if value := getenv("SSH_AUTH_SOCK"); value != "" && value != getenv(sshMarkerVar) && isOtherServer(value, path) {
		return "SSH_AUTH_SOCK"
	}
	return ""
}

// vaultConflict returns the name of a variable that refers to another Vault, or "" if there is no conflict. path is
// this agent's vault socket. The function sends nothing over the network, and assumes that an address other than a
// Unix socket has a live server.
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
		return "" // every address that is set belongs to a nodectl agent or to a socket without a server
	}

	// A token without an address belongs to a Vault at the default address, or at an address configured in a file.
	// noToken is only the placeholder that a nodectl agent exports where it checks no token.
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
